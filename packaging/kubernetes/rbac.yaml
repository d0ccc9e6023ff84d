# The rights of atm-kubernetes. `make test-kubernetes` fails if one is missing or unused.
apiVersion: v1
kind: Namespace
metadata:
  name: atm-system
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: atm-kubernetes
  namespace: atm-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: atm-kubernetes
rules:
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, watch]
  # For the addresses, the condition and the finalizer. It allows no change of a Service's spec.
  - apiGroups: [""]
    resources: [services/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list, watch]
  # To tell whether a cordoned node has the last pod of a Service.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: atm-kubernetes
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: atm-kubernetes
subjects:
  - kind: ServiceAccount
    name: atm-kubernetes
    namespace: atm-system
