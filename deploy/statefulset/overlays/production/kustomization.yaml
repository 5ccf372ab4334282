# Three nodes in three zones, with alerts and nightly backups. Create the secrets prefixd-node-tls and prefixd-operator-tls
# yourself, or use the overlay `tls`, where cert-manager does it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: prefixd
resources:
  - ../../base
components:
  - ../../components/namespace
  - ../../components/monitoring
  - ../../components/backup
images:
  # Your registry; pin the image by digest.
  - name: prefixd
    newName: registry.example.com/prefixd
    newTag: 0.1.0
patches:
  - path: size.yaml
