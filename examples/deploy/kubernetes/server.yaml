# HTTP servers in front of the workers of worker.yaml. They hold no state, so any of them serves any request.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: server
  labels:
    app: server
spec:
  replicas: 2
  strategy:
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      app: server
  template:
    metadata:
      labels:
        app: server
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false  # a Service named "zmqagents" would set ZMQAGENTS_PORT=tcp://..., which is a setting
      terminationGracePeriodSeconds: 30  # calls in flight get 20 s; streams end at once, and clients resume elsewhere
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001  # gives the secret's files, which are root's, to this group despite their mode
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: server
          image: zmqagents-worker:1
          args: [zmqagents, serve, --agent, worker, --bind, "0.0.0.0:8000", --token-file, /run/zmqagents/tokens,
                 --allowed-host, server]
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
          ports:
            - name: http
              containerPort: 8000
          readinessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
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
apiVersion: v1
kind: Service
metadata:
  name: server
spec:
  selector:
    app: server
  ports:
    - name: http
      port: 8000
      targetPort: http
