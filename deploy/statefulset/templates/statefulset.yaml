{{- $values := .Values }}
{{- $secrets := dict "engine" $values.engineKeySecret "tenants" $values.tenantTokensSecret "clients" $values.tls.clientPortsSecret "controller" $values.policies.controller.secret }}
{{- $settings := include "prefixd.settings" . | fromYaml }}
{{- range $name, $value := $values.settings }}
{{- $_ := set $settings $name $value }}
{{- end }}
{{- $resources := deepCopy ($values.resources | default dict) }}
{{- with dig "limits" "memory" "" $resources }}
{{- $resources = merge $resources (dict "requests" (dict "memory" .)) }}
{{- end }}
{{- $affinity := include "prefixd.antiAffinity" . | fromYaml }}
{{- range $kind, $rules := $values.affinity }}
{{- $_ := set $affinity $kind $rules }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
{{ include "prefixd.metadata" (list . "-settings") }}
data:
  prefixd.toml: | {{- include "prefixd.settingsFile" . | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "prefixd.metadata" (list . "") }}
  {{- with $values.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  serviceName: {{ include "prefixd.name" $ }}-nodes
  replicas: {{ $values.replicas }}
  # All pods start at once: a new cluster needs every founding member.
  podManagementPolicy: Parallel
  # Gives endpoints and the connections of clients time to settle before the next pod is replaced.
  minReadySeconds: 10
  # With its volume, a pod can return after a scale-down that has lost the quorum.
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  selector:
    matchLabels: {{- include "prefixd.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "prefixd.nodeLabels" . | fromYaml) $values.podLabels | toYaml | nindent 8 }}
      {{- with $values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "prefixd.pod" . | nindent 6 }}
      serviceAccountName: {{ include "prefixd.serviceAccount" . }}
      # preStop, the stop timeout, and the time to close connections and to flush traces.
      terminationGracePeriodSeconds: {{ add $values.stopDelaySeconds (include "prefixd.stopTimeout" .) 10 }}
      affinity: {{- toYaml $affinity | nindent 8 }}
      {{- with $values.topologySpreadConstraints }}
      topologySpreadConstraints: {{ toJson . }}
      {{- end }}
      containers:
        - name: prefixd
          {{- include "prefixd.image" (list $ $.Values.image) | nindent 10 }}
          args:
            - serve
            - --config=/settings/prefixd.toml
            - --node-name=$(POD_NAME)
            - --node-advertise-addr=$(POD_NAME).{{ include "prefixd.name" $ }}-nodes:9091
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- range $name, $value := $settings }}
            - { name: {{ $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }} }
            {{- end }}
            {{- include "prefixd.ctlVariables" . | nindent 12 }}
            {{- if $values.tls.clientPortsSecret }}
            - { name: PREFIXD_CLIENT_TLS_CA, value: /secrets/clients/ca.crt }
            {{- end }}
            {{- if $values.tls.requireClientCertificates }}
            - { name: PREFIXD_CLIENT_TLS_CERT, value: /secrets/clients/tls.crt }
            - { name: PREFIXD_CLIENT_TLS_KEY, value: /secrets/clients/tls.key }
            {{- end }}
            {{- range $values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - { name: http, containerPort: 8080 }
            - { name: grpc, containerPort: 9090 }
            - { name: node, containerPort: 9091 }
            {{- if include "prefixd.hasRouter" . }}
            - { name: proxy, containerPort: 8000 }
            - { name: route, containerPort: 8090 }
            - { name: picker, containerPort: 9002 }
            - { name: picker-health, containerPort: 9003 }
            {{- end }}
            {{- if $values.policies.controller.namespace }}
            - { name: internal, containerPort: 8081 }
            {{- end }}
            {{- range include "prefixd.pools" . | fromYaml }}
            - { name: {{ .pickerPortName }}, containerPort: {{ .pickerPort }} }
            {{- end }}
          startupProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 300
          # A node without a quorum is alive: restarting it wouldn't help.
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Ready means caught up with the leader. Without any leader all nodes stay ready, since they still answer.
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          lifecycle:
            # The ports stay open until Services and gateways have dropped this pod: Istio doesn't retry another node.
            preStop: { sleep: { seconds: {{ $values.stopDelaySeconds }} } }
          resources: {{- toYaml $resources | nindent 12 }}
          {{- include "prefixd.container" . | nindent 10 }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: settings, mountPath: /settings, readOnly: true }
            - { name: node-tls, mountPath: /secrets/node, readOnly: true }
            {{- range $name, $secret := $secrets }}
            {{- if $secret }}
            - { name: {{ $name }}, mountPath: /secrets/{{ $name }}, readOnly: true }
            {{- end }}
            {{- end }}
            {{- if eq $values.policies.source "file" }}
            - { name: policy, mountPath: /policy, readOnly: true }
            {{- end }}
            {{- range $values.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      # The nodes reload the settings file, secrets and the policy file when they change.
      volumes:
        - { name: settings, configMap: { name: {{ include "prefixd.name" $ }}-settings } }
        {{- include "prefixd.tlsVolume" . | nindent 8 }}
        {{- range $name, $secret := $secrets }}
        {{- if $secret }}
        - { name: {{ $name }}, secret: { secretName: {{ $secret }}, defaultMode: 288 } }
        {{- end }}
        {{- end }}
        {{- if eq $values.policies.source "file" }}
        - { name: policy, configMap: { name: {{ include "prefixd.name" $ }}-policy } }
        {{- end }}
        {{- range $values.volumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: { name: data }
      spec: {{- include "prefixd.claim" $values.storage | nindent 8 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "prefixd.metadata" (list . "") }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "prefixd.nodeLabels" . | nindent 6 }}
