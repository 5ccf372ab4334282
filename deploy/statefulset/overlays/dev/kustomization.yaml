# One small node without TLS, for a development cluster such as kind.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: prefixd-dev
resources:
  - ../../base
components:
  - ../../components/namespace
  - ../../components/insecure
configMapGenerator:
  - name: prefixd-settings
    behavior: merge
    literals:
      - PREFIXD_PEERS=prefixd-0=prefixd-0.prefixd-nodes:9091
      - PREFIXD_LOG_LEVEL=info,prefixd=debug
patches:
  - path: small.yaml
