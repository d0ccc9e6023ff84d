# Needs the ConfigMap and the Secret of docs/how-to/kubernetes-services.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: atm-kubernetes
  namespace: atm-system
spec:
  # Both replicas work at once, without an election, so the loss of a node delays nothing.
  replicas: 2
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: atm-kubernetes
  template:
    metadata:
      labels: *labels
    spec:
      serviceAccountName: atm-kubernetes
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
          image: atm-kubernetes
          args: [--key=/etc/atm/key]
          envFrom:
            - configMapRef:
                name: atm-kubernetes
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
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
            secretName: atm-kubernetes
            defaultMode: 0440
