{{- if eq .Values.policies.source "file" -}}
apiVersion: v1
kind: ConfigMap
{{ include "prefixd.metadata" (list . "-policy") }}
data:
  policy.json: {{ toJson .Values.policies.document | quote }}
{{- else if and (eq .Values.policies.source "kubernetes") .Values.policies.installDefinitions }}
{{- range $path, $_ := .Files.Glob "definitions/*.yaml" }}
{{- $text := $.Files.Get $path }}
{{- $existing := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" (fromYaml $text).metadata.name }}
{{- $release := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $existing }}
{{- $namespace := dig "metadata" "annotations" "meta.helm.sh/release-namespace" "" $existing }}
{{- if or (not $existing) (and (eq $release $.Release.Name) (eq $namespace $.Release.Namespace)) }}
---
{{ $text }}
{{- end }}
{{- end }}
{{- end }}
