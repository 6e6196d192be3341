# The chat of ../kubernetes, with forwarders in place of seeds, and Redis in place of PostgreSQL.
#   kubectl get secret zmqagents -o json |
#     docker run --rm -i zmqagents-example:1 python make_secrets.py --forwarder-manifest | kubectl apply -f -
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
      - BROKER_URL=sealed://forwarder:50051
      - ZMQAGENTS_SEEDS=
      - ZMQAGENTS_STATE=redis://redis:6379

patches:
  - patch: "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: database}, $patch: delete}"
  - patch: "{apiVersion: v1, kind: Service, metadata: {name: database}, $patch: delete}"
