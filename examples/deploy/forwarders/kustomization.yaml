# The chat of ../kubernetes, with forwarders in place of seeds, and Redis in place of PostgreSQL.
#   kubectl apply -k forwarders
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - ../kubernetes
  - forwarder.yaml
  - redis.yaml

images:
  - name: zmqagents-forwarder
    newName: zmqagents-forwarder  # YOURS: the image in your registry
    newTag: "1"

configMapGenerator:
  - name: settings
    behavior: merge
    literals:
      - BROKER_URL=tcp://forwarder:50051
      - ZMQAGENTS_SEEDS=
      - ZMQAGENTS_STATE=redis://redis:6379

patches:
  - patch: "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: database}, $patch: delete}"
  - patch: "{apiVersion: v1, kind: Service, metadata: {name: database}, $patch: delete}"
