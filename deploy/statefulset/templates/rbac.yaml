{{- define "prefixd.binding" -}}
{{- $ := first . -}}
subjects:
  - { kind: ServiceAccount, name: {{ include "prefixd.serviceAccount" $ }}, namespace: {{ quote $.Release.Namespace }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: {{ last . }}, name: "prefixd:{{ $.Release.Namespace }}:{{ include "prefixd.name" $ }}" }
{{- end }}
{{- $name := printf "prefixd:%s:%s" .Release.Namespace (include "prefixd.name" $) | quote }}
{{- $labels := include "prefixd.labels" . | fromYaml | toJson }}
{{- $inferencePools := dict }}
{{- range include "prefixd.pools" . | fromYaml }}
{{- if not .urls }}
{{- $_ := set $inferencePools .namespace (append (get $inferencePools .namespace | default list) .inferencePool | compact) }}
{{- end }}
{{- end }}
{{- if .Values.serviceAccount.create -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "prefixd.serviceAccount" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ $labels }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
{{- end }}
{{- range $namespace, $names := $inferencePools }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: {{ $name }}, namespace: {{ $namespace | quote }}, labels: {{ $labels }} }
rules:
  - { apiGroups: [""], resources: [pods], verbs: [list, watch] }
  {{- with $names }}
  - { apiGroups: [inference.networking.k8s.io], resources: [inferencepools], resourceNames: {{ toJson . }}, verbs: [list, watch] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: {{ $name }}, namespace: {{ $namespace | quote }}, labels: {{ $labels }} }
{{ include "prefixd.binding" (list $ "Role") }}
{{- end }}
{{- $readsPolicies := eq .Values.policies.source "kubernetes" }}
{{- $reviewsTokens := .Values.policies.controller.serviceAccount }}
{{- if or $readsPolicies $reviewsTokens }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: {{ $name }}, labels: {{ $labels }} }
rules:
  {{- if $readsPolicies }}
  - { apiGroups: [inferencecache.io], resources: [cachepolicies, cachetenants], verbs: [list, watch] }
  - { apiGroups: [inferencecache.io], resources: [cacheindices], verbs: [create] }
  - { apiGroups: [inferencecache.io], resources: [cachepolicies/status, cachetenants/status, cacheindices/status], verbs: [patch] }
  {{- end }}
  {{- if $reviewsTokens }}
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: {{ $name }}, labels: {{ $labels }} }
{{ include "prefixd.binding" (list . "ClusterRole") }}
{{- end }}
