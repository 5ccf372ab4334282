{{- if or (gt (len .Release.Name) 32) (not (regexMatch "^[a-z][a-z0-9-]*$" .Release.Name)) }}
{{- fail "the name of the release begins the names of Services: use a letter and at most 31 more letters, digits or '-'" }}
{{- end }}
{{- $values := .Values }}
{{- $secrets := dict "engine" $values.engineKeySecret "tenants" $values.tenantTokensSecret "clients" $values.tls.clientPortsSecret "controller" $values.policies.controller.secret }}
{{- $settings := include "prefixd.settings" . | fromYaml }}
{{- range $name, $value := $values.settings }}
{{- $_ := set $settings $name $value }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
{{ include "prefixd.metadata" (list . "") }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ ternary 0 $values.replicas $values.stopped }}
  # All pods start at once: a new cluster needs every founding member.
  podManagementPolicy: Parallel
  # Gives endpoints and the connections of clients time to settle before the next pod is replaced.
  minReadySeconds: 10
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
      serviceAccountName: {{ .Release.Name }}
      # preStop, the stop timeout, and the time to close connections and to flush traces.
      terminationGracePeriodSeconds: {{ add $values.stopTimeoutSeconds 15 }}
      topologySpreadConstraints:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          {{- if $values.requireSpread }}
          minDomains: 3
          {{- end }}
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" $values.requireSpread }}
          labelSelector:
            matchLabels: {{- include "prefixd.nodeLabels" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: prefixd
          image: {{ $values.image }}
          args:
            - serve
            - --node-name=$(POD_NAME)
            - --node-advertise-addr=$(POD_NAME).{{ .Release.Name }}-nodes:9091
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- range $name, $value := $settings }}
            - { name: {{ $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }} }
            {{- end }}
            - { name: PREFIXD_ADMIN, value: "127.0.0.1:9091" }
            {{- include "prefixd.ctlVariables" . | nindent 12 }}
          ports:
            - { name: proxy, containerPort: 8000 }
            - { name: http, containerPort: 8080 }
            - { name: route, containerPort: 8090 }
            - { name: picker, containerPort: 9002 }
            - { name: grpc, containerPort: 9090 }
            - { name: node, containerPort: 9091 }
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
          # Ready means caught up with the leader. Without any leader all nodes stay ready, since they still route.
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          lifecycle:
            # Time for Services and gateways to drop this pod.
            preStop: { sleep: { seconds: 5 } }
          resources: {{- toYaml $values.resources | nindent 12 }}
          {{- include "prefixd.container" . | nindent 10 }}
          volumeMounts:
            - { name: data, mountPath: /data }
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
      # The nodes reload secrets and the policy file when they change.
      volumes:
        {{- include "prefixd.tlsVolume" . | nindent 8 }}
        {{- range $name, $secret := $secrets }}
        {{- if $secret }}
        - { name: {{ $name }}, secret: { secretName: {{ $secret }}, defaultMode: 288 } }
        {{- end }}
        {{- end }}
        {{- if eq $values.policies.source "file" }}
        - { name: policy, configMap: { name: {{ .Release.Name }}-policy } }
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
