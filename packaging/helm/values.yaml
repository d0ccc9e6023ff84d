# docs/how-to/kubernetes-services.md explains these values.

# The image, as `make kubernetes-image` has built it. Required.
image: ""
imagePullSecrets: []
# The ATMs, each as HOST or HOST:PORT. Required.
endpoints: []
# The part's certificate, for `--set-file key=k8s.key`. Or name a Secret that has it in the field
# `key`.
key: ""
existingSecret: ""

class: atm.internal/load-balancer
defaultClass: false
# Takes over the part from another cluster, which must be gone.
adopt: false
nodeCheckPort: 10256
# Maps each namespace to its reserved ranges, such as {mail: [10.1.0.135]}.
reserve: {}
# The most ports that the Services of one namespace may have. 0 sets no limit.
portsPerNamespace: 0
# Installs an admission policy that refuses new spec.externalIPs in all Services (CVE-2020-8554).
restrictExternalIPs: true
# The exceptions, such as [192.0.2.1, "2001:db8::/64"]. They need Kubernetes 1.31. The addresses in
# `endpoints` stay refused. List no network that contains nodes, VIPs or other addresses of ATMs.
allowedExternalIPs: []

# All replicas work at once, without an election, so the loss of a node delays nothing.
replicas: 2
resources:
  requests:
    cpu: 10m
    memory: 64Mi
