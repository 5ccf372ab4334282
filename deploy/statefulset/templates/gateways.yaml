{{- $provider := .Values.gateway.provider }}
{{- range $name, $pool := include "prefixd.pools" . | fromYaml }}
{{- $service := printf "%s-pool-%s" (include "prefixd.name" $) $name }}
{{- if eq $provider "istio" }}
{{- $host := printf "%s.%s.svc.%s" $service $.Release.Namespace $.Values.clusterDomain }}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
{{ include "prefixd.metadata" (list $ (print "-pool-" $name)) }}
spec:
  host: {{ $host }}
  trafficPolicy:
    # The picker's certificate is self-signed by default. Without `sni`, Istio sends the name of its Envoy cluster.
    tls: { mode: SIMPLE, insecureSkipVerify: true, sni: {{ $host }} }
    # Envoy closes a connection, and fails all its streams, when it has to cancel more than 1,000 of them at once.
    connectionPool: { http: { maxConcurrentStreams: 512 } }
{{- else if eq $provider "gke" }}
---
apiVersion: networking.gke.io/v1
kind: HealthCheckPolicy
{{ include "prefixd.metadata" (list $ (print "-pool-" $name)) }}
spec:
  targetRef: { group: "", kind: Service, name: {{ $service }} }
  default:
    config: { type: GRPC, grpcHealthCheck: { portSpecification: USE_FIXED_PORT, port: 9003 } }
{{- if $pool.createInferencePool }}
{{- $engines := dict "group" "inference.networking.k8s.io" "kind" "InferencePool" "name" (print (include "prefixd.name" $) "-" $name) }}
---
# GKE's default check requests the path /, which vLLM doesn't serve.
apiVersion: networking.gke.io/v1
kind: HealthCheckPolicy
{{ include "prefixd.metadata" (list $ (print "-engines-" $name)) }}
spec:
  targetRef: {{ toJson $engines }}
  default:
    config: { type: HTTP, httpHealthCheck: { portSpecification: USE_SERVING_PORT, requestPath: /health } }
---
# GKE's default timeout would cut off responses after 30 s.
apiVersion: networking.gke.io/v1
kind: GCPBackendPolicy
{{ include "prefixd.metadata" (list $ (print "-engines-" $name)) }}
spec:
  targetRef: {{ toJson $engines }}
  default: { timeoutSec: 1800 }
{{- end }}
{{- end }}
{{- end }}
