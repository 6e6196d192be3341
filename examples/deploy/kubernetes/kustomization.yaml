# A chat with two workers, two HTTP servers and PostgreSQL. See examples/deploy/README.md.
#   docker run --rm zmqagents-example:1 python make_secrets.py --manifest | kubectl create -f -    # only once
#   kubectl apply -k kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - database.yaml
  - worker.yaml
  - server.yaml

images:
  - name: zmqagents-example
    newName: zmqagents-example  # YOURS: the image in your registry
    newTag: "1"  # YOURS: a new tag for each release

# For workers and servers alike. A change replaces their pods.
configMapGenerator:
  - name: settings
    literals:
      - ZMQAGENTS_CLUSTER=shop
      - ZMQAGENTS_CLUSTER_KEY_FILE=/run/zmqagents/cluster.key
      - ZMQAGENTS_DISCOVERY=none
      - ZMQAGENTS_SEEDS=tcp://worker:7000
      - ZMQAGENTS_STATE=postgresql://postgres@database/postgres  # the password is in PGPASSWORD
