{{- $secret := print (include "prefixd.name" $) "-node-tls" }}
{{- $names := include "prefixd.nodeNames" . | fromYamlArray }}
{{- if eq .Values.tls.nodes "helm" }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $secret).data }}
{{- if not $data }}
{{- /* The key of the CA is not kept, so it never signs another certificate. */}}
{{- $ca := genCA "prefixd-node-ca" 3650 }}
{{- $node := genSignedCert "prefixd-node" nil $names 3650 $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $node.Cert) "tls.key" (b64enc $node.Key) }}
{{- end -}}
apiVersion: v1
kind: Secret
{{ include "prefixd.metadata" (list . "-node-tls") }}
type: kubernetes.io/tls
data: {{- toYaml $data | nindent 2 }}
{{- else if eq .Values.tls.nodes "cert-manager" -}}
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "prefixd.metadata" (list . "-self-signed") }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "prefixd.metadata" (list . "-node-ca") }}
spec:
  isCA: true
  commonName: prefixd-node-ca
  secretName: {{ include "prefixd.name" $ }}-node-ca
  duration: 87600h0m0s
  renewBefore: 8760h0m0s
  # Keeps the key when the CA certificate is renewed, so that issued certificates stay valid.
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Never }
  issuerRef: { group: cert-manager.io, kind: Issuer, name: {{ include "prefixd.name" $ }}-self-signed }
---
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "prefixd.metadata" (list . "-node-ca") }}
spec:
  ca: { secretName: {{ include "prefixd.name" $ }}-node-ca }
---
# One certificate for all nodes and both ends of a connection, since they trust each other fully.
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "prefixd.metadata" (list . "-node") }}
spec:
  secretName: {{ $secret }}
  commonName: prefixd-node
  dnsNames: {{- toYaml $names | nindent 4 }}
  usages: [digital signature, server auth, client auth]
  duration: 2160h0m0s
  renewBefore: 720h0m0s
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  issuerRef: { group: cert-manager.io, kind: Issuer, name: {{ include "prefixd.name" $ }}-node-ca }
{{- end }}
