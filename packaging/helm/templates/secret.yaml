{{- if not .Values.existingSecret }}
{{- if not (contains "PRIVATE KEY" .Values.key) }}
{{- fail "give the part's certificate with --set-file key=FILE, and not with --set" }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
data:
  key: {{ b64enc .Values.key }}
{{- end }}
