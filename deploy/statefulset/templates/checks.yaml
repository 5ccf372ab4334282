{{- /* Refuses values that would break the release. `lookup` finds nothing if the chart is only rendered. */}}
{{- $name := include "prefixd.name" . }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,31}$" $name) }}
{{- fail (printf "%q begins the names of Services: set fullnameOverride to a letter and at most 31 more letters, digits or '-'" $name) }}
{{- end }}

{{- $gateway := .Values.gateway }}
{{- if and (or $gateway.namespaces $gateway.networks) (not (include "prefixd.hasRouter" .)) }}
{{- fail "gateway.namespaces and gateway.networks open the router's endpoint picker. For a gateway that calls the index, set networkPolicy.clientNamespaces" }}
{{- end }}
{{- if and .Values.tls.requireClientCertificates (not (has $gateway.provider (list "" "envoy"))) }}
{{- fail (printf "tls.requireClientCertificates would lock out the gateway: the chart gives %s no client certificate" $gateway.provider) }}
{{- end }}
{{- if and (eq $gateway.provider "gke") .Values.networkPolicy.enabled (not $gateway.networks) }}
{{- fail "gateway.provider=gke needs the proxy-only subnet of the region in gateway.networks" }}
{{- end }}

{{- $controller := .Values.policies.controller }}
{{- if and $controller.serviceAccount (not $controller.namespace) }}
{{- fail "policies.controller.serviceAccount needs policies.controller.namespace" }}
{{- end }}
{{- if and $controller.namespace (not $controller.secret) (not (and $controller.serviceAccount $controller.plaintext)) }}
{{- fail "policies.controller needs a secret, or a serviceAccount and plaintext=true" }}
{{- end }}

{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 }}
{{- if le (mul 2 .Values.replicas) (int64 $running) }}
{{- fail (printf "replicas=%v would lose the quorum of %v nodes. See \"Scale the nodes\" in the chart's README.md" .Values.replicas $running) }}
{{- end }}

{{- $class := .Values.storage.class }}
{{- with lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name) }}
{{- if and (eq .status.phase "Pending") $class (ne $class (.spec.storageClassName | default "")) }}
{{- fail (printf "the pending claim %s can't change to the storage class %s. Uninstall the release, delete the pending claims, and install again" .metadata.name $class) }}
{{- end }}
{{- end }}

{{- /* A rollout deletes the last pod first, even while an earlier pod is down. */}}
{{- $ready := 0 }}
{{- $down := "" }}
{{- $isDownBeforeReady := false }}
{{- range until (int $running) }}
{{- $pod := printf "%s-%d" $name . }}
{{- $isReady := false }}
{{- range lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "conditions" list }}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- if $isReady }}
{{- $ready = add1 $ready }}
{{- $isDownBeforeReady = ne $down "" }}
{{- else }}
{{- $down = $down | default $pod }}
{{- end }}
{{- end }}
{{- $isBareQuorum := eq (int $ready) (int (add1 (div $running 2))) }}
{{- if and $isDownBeforeReady $isBareQuorum (not .Values.allowQuorumLoss) }}
{{- fail (printf "%s isn't ready, so replacing another pod would stop writes. Wait for it, or set allowQuorumLoss=true" $down) }}
{{- end }}
