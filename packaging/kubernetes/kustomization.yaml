apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - rbac.yaml
  - deployment.yaml
images:
  - name: atm-kubernetes
    # Write the name under which you have pushed the image.
    newName: registry.example.org/atm-kubernetes
    newTag: 0.1.0
