# PgBouncers as a service of their own: applications connect to pgbouncer:6432.
# docs/guides/templates.md#containers says how to make the ConfigMap and the Secret.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pgbouncer
spec:
  replicas: 3
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      app: pgbouncer
  template:
    metadata:
      labels:
        app: pgbouncer
    spec:
      # preStop takes 5 s, clients have 20 s to finish, and a planned failover has 12 s. See the entrypoint.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: pgbouncer
          image: registry.example.com/pgcm-pgbouncer:1.0
          ports:
            - name: postgres
              containerPort: 6432
            # `pgcm failover` calls this port at the address of the pod.
            - name: api
              containerPort: 8081
            # /health and /metrics, for monitoring.
            - name: metrics
              containerPort: 9447
          # Both probes ask PgBouncer, never /health of pgcm: that is 503 while etcd is down, and during each failover.
          # Kubernetes would then take all pods away from clients that they still serve.
          readinessProbe:
            tcpSocket:
              port: postgres
            periodSeconds: 2
          livenessProbe:
            tcpSocket:
              port: postgres
            periodSeconds: 10
            failureThreshold: 12
          lifecycle:
            # The service needs a moment to notice that this pod ends.
            preStop:
              exec:
                command: [sleep, "5"]
          resources:
            requests:
              cpu: 100m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: config
              mountPath: /config
            - name: secrets
              mountPath: /secrets
            - name: run
              mountPath: /run/pgcm
      volumes:
        - name: config
          configMap:
            name: pgcm
        - name: secrets
          secret:
            secretName: pgcm
            # pgcm refuses a key that everybody can read.
            defaultMode: 0440
        - name: run
          emptyDir:
            medium: Memory
---
apiVersion: v1
kind: Service
metadata:
  name: pgbouncer
spec:
  selector:
    app: pgbouncer
  ports:
    - name: postgres
      port: 6432
      targetPort: postgres
---
# When machines are drained, at least two PgBouncers stay.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pgbouncer
spec:
  minAvailable: 2
  selector:
    matchLabels:
      app: pgbouncer
