{{- /*
With spec.externalIPs, whoever may write a Service can make kube-proxy take any address
(CVE-2020-8554). The chart knows neither the VIPs nor the nodes, so the policy refuses every address
that is not allowed.

After an upgrade with --reuse-values, both values may be absent. That must leave the policy on.
*/}}
{{- if ne (toString .Values.restrictExternalIPs) "false" }}
{{- $name := printf "%s.%s.external-ips.atm.internal" .Release.Name .Release.Namespace }}

{{- /* The API server would notice a malformed network only when it checks a Service. */}}
{{- $byte := `(25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)` }}
{{- $ipv4 := printf `^(%s\.){3}%s(/(3[0-2]|[12]?\d))?$` $byte $byte }}
{{- $groups := `([[:xdigit:]]{1,4}(:[[:xdigit:]]{1,4})*)?` }}
{{- $ipv6 := printf `^%s(::%s)?(/(12[0-8]|1[01]\d|[1-9]?\d))?$` $groups $groups }}
{{- $networks := list }}
{{- range .Values.allowedExternalIPs }}
  {{- $count := len (regexFindAll `[^:]+` (first (splitList "/" .)) -1) }}
  {{- $isComplete := ternary (lt $count 8) (eq $count 8) (contains "::" .) }}
  {{- if not (or (regexMatch $ipv4 .) (and (regexMatch $ipv6 .) $isComplete)) }}
    {{- fail (printf "allowedExternalIPs: %q is no address or network, such as 192.0.2.0/24" .) }}
  {{- end }}
  {{- $length := ternary "/128" "/32" (contains ":" .) }}
  {{- $networks = append $networks (ternary . (print . $length) (contains "/" .)) }}
{{- end }}

{{- $atms := list }}
{{- range splitList "," (join "," .Values.endpoints) }}
  {{- $host := regexReplaceAll `^\[(.*)\].*|^([^:]*):\d+$` (trim .) "${1}${2}" }}
  {{- $atms = append $atms $host }}
{{- end }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        resources: [services]
        operations: [CREATE, UPDATE]
  matchConditions:
    - name: has-external-ips
      expression: has(object.spec.externalIPs)
  variables:
    # A Service keeps the addresses that it has, so that it can still be changed and deleted.
    - name: added
      expression: >-
        object.spec.externalIPs.filter(it, oldObject == null ||
          !has(oldObject.spec.externalIPs) || !(it in oldObject.spec.externalIPs))
    - name: refused
      {{- if $networks }}
      # isIP() is false for 010.1.0.1 and ::ffff:10.1.0.1, which kube-proxy reads as 10.1.0.1.
      expression: >-
        variables.added.filter(it, !isIP(it) ||
          {{ toJson $atms }}.exists(atm, isIP(atm) && ip(atm) == ip(it)) ||
          !{{ toJson $networks }}.exists(network, cidr(network).containsIP(it)))
      {{- else }}
      # Kubernetes 1.30 has no functions for addresses.
      expression: variables.added
      {{- end }}
  validations:
    - expression: size(variables.refused) == 0
      reason: Forbidden
      messageExpression: >-
        "spec.externalIPs must not contain " + variables.refused[0] +
        ". Use a Service of type LoadBalancer, or ask an administrator to add the address to " +
        "allowedExternalIPs in the Helm release {{ .Release.Namespace }}/{{ .Release.Name }}. " +
        "The addresses of the ATMs cannot be allowed."
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
