# Workers that meet at the forwarders of forwarder.yaml, and a caller.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
  labels:
    app: worker
spec:
  replicas: 3
  strategy:
    rollingUpdate:
      maxUnavailable: 0  # a new worker is ready before an old one hands its agents over
      maxSurge: 1
  selector:
    matchLabels:
      app: worker
  template:
    metadata:
      labels:
        app: worker
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false  # a Service named "zmqagents" would set ZMQAGENTS_PORT=tcp://..., which is a setting
      # --drain, plus 30 s to hand over idle agents and to kill a worker that hangs.
      terminationGracePeriodSeconds: 90
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001  # gives the key file, which is root's, to this group: readable though its mode is 0400
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: worker
          image: zmqagents-worker:1
          args: [zmqagents, run, "examples.deploy.worker:setup", --health, "0.0.0.0:8080",
                 --drain, "60", --stall-timeout, "300"]
          env:
            - name: INSTANCE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: BROKER_URL
              value: tcp://forwarder:50051
            - name: ZMQAGENTS_CLUSTER
              value: shop
            - name: ZMQAGENTS_CLUSTER_KEY_FILE
              value: /run/zmqagents/cluster.key
            - name: ZMQAGENTS_DISCOVERY
              value: none
            - name: ZMQAGENTS_STATE
              value: redis://state:6379
          ports:
            - name: probes
              containerPort: 8080
          # Ready: joined, store writable, forwarder reached. That paces rolling updates; calls bypass Services.
          readinessProbe:
            httpGet:
              path: /readyz
              port: probes
            periodSeconds: 2
            timeoutSeconds: 2
          # 360 s, so that --stall-timeout replaces a blocked worker before the whole container is restarted.
          livenessProbe:
            httpGet:
              path: /healthz
              port: probes
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 36
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          # No limit on CPU: a throttled worker is late with its heartbeats.
          resources:
            requests:
              cpu: 100m
              memory: 192Mi
            limits:
              memory: 512Mi
          volumeMounts:
            - name: key
              mountPath: /run/zmqagents
              readOnly: true
      volumes:
        - name: key
          secret:
            secretName: zmqagents-key
            defaultMode: 0400
---
apiVersion: batch/v1
kind: Job
metadata:
  name: caller
spec:
  backoffLimit: 2
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        app: caller
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false  # a Service named "zmqagents" would set ZMQAGENTS_PORT=tcp://..., which is a setting
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001  # gives the key file, which is root's, to this group: readable though its mode is 0400
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: caller
          image: zmqagents-worker:1
          args: [examples.deploy.caller]
          env:
            - name: INSTANCE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: BROKER_URL
              value: tcp://forwarder:50051
            - name: ZMQAGENTS_CLUSTER
              value: shop
            - name: ZMQAGENTS_CLUSTER_KEY_FILE
              value: /run/zmqagents/cluster.key
            - name: ZMQAGENTS_DISCOVERY
              value: none
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
            limits:
              memory: 512Mi
          volumeMounts:
            - name: key
              mountPath: /run/zmqagents
              readOnly: true
      volumes:
        - name: key
          secret:
            secretName: zmqagents-key
            defaultMode: 0400
