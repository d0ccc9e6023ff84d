apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: atm-kubernetes
      app.kubernetes.io/instance: {{ .Release.Name }}
  template:
    metadata:
      labels: *labels
      # A new certificate starts a rollout, which shows whether the ATMs accept it.
      annotations:
        atm.internal/key-checksum: {{ sha256sum .Values.key | quote }}
    spec:
      serviceAccountName: {{ .Release.Name }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      priorityClassName: system-cluster-critical
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - key: node-role.kubernetes.io/control-plane
          effect: NoSchedule
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: *labels
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        runAsGroup: 65534
        fsGroup: 65534
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: controller
          image: {{ required "name the controller's image with --set image=IMAGE" .Values.image }}
          args:
            - --key=/etc/atm/key
            - --ready-port=8081
            {{- $atms := join "," .Values.endpoints }}
            - "--endpoints={{ required "name the ATMs with --set 'endpoints={A,B,C}'" $atms }}"
            - "--class={{ .Values.class }}"
            - --node-check-port={{ int .Values.nodeCheckPort }}
            {{- if .Values.adopt }}
            - --adopt
            {{- end }}
            {{- if .Values.defaultClass }}
            - --default-class
            {{- end }}
            {{- with .Values.portsPerNamespace }}
            - --ports-per-namespace={{ int . }}
            {{- end }}
            {{- range $namespace, $ranges := .Values.reserve }}
            {{- range $ranges }}
            - "--reserve={{ $namespace }}={{ . }}"
            {{- end }}
            {{- end }}
          readinessProbe:
            tcpSocket: {port: 8081}
            periodSeconds: 2
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: key
              mountPath: /etc/atm
              readOnly: true
      volumes:
        - name: key
          secret:
            secretName: {{ .Values.existingSecret | default .Release.Name }}
            defaultMode: 0440
