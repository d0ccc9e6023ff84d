{{- if not .Values.existingSecret }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
data:
  key: {{ required "give the part's key with --set-file key=FILE" .Values.key | b64enc }}
{{- end }}
