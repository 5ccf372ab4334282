apiVersion: v2
name: prefixd
description: A replicated index of the prefixes in the KV caches of inference engines, and a router that uses it
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
