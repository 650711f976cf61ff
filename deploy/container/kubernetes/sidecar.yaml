# An application with a PgBouncer in each of its pods: it connects to 127.0.0.1:6432. Replace the container `web`
# with your application. docs/guides/templates.md#containers says how to make the ConfigMap and the Secret.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 3
  selector:
    matchLabels:
      app: web
  template:
    metadata:
      labels:
        app: web
    spec:
      # For the application and then for PgBouncer, see the entrypoint.
      terminationGracePeriodSeconds: 90
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        # With this restartPolicy it is a sidecar (Kubernetes 1.29 or later): it starts before the application and ends
        # after it, so the application never misses it.
        - name: pgbouncer
          image: registry.example.com/pgcm-pgbouncer:1.0
          restartPolicy: Always
          ports:
            # `pgcm failover` calls this port at the address of the pod.
            - name: api
              containerPort: 8081
            # /health and /metrics, for monitoring. They are not for probes, see deployment.yaml.
            - name: metrics
              containerPort: 9447
          # The application starts once PgBouncer accepts connections.
          startupProbe:
            tcpSocket:
              port: 6432
            periodSeconds: 1
            failureThreshold: 120
          livenessProbe:
            tcpSocket:
              port: 6432
            periodSeconds: 10
            failureThreshold: 12
          resources:
            requests:
              cpu: 50m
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
      containers:
        - name: web
          image: registry.example.com/web:1.0
          env:
            - name: PGHOST
              value: 127.0.0.1
            - name: PGPORT
              value: "6432"
          # Namespaces with the Pod Security Standard `restricted` want this of each container.
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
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
# When machines are drained, at least two pods stay.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: web
spec:
  minAvailable: 2
  selector:
    matchLabels:
      app: web
