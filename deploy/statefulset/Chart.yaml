# The Helm chart is made of the Kustomize files in this folder: templates/ reads them and applies the values.
apiVersion: v2
name: prefixd
description: An index that tells LLM gateways which engine has the beginning of a prompt in its KV cache
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
