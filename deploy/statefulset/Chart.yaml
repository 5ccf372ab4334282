apiVersion: v2
name: prefixd
description: Routes LLM requests to the inference engine that has their prefix in its KV cache
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
