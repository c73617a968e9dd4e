# An application with a router beside it, for a group in the same namespace from "helm install db --set owner.name=app".
# The application connects to 127.0.0.1:6432. It needs Kubernetes 1.29 or later.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 2
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      initContainers:
        - name: router
          # It starts before the application, and stops after it.
          restartPolicy: Always
          image: localhost/pg_ha:0.9.0-pg15
          args: [pg_ha, router, --from, "db-0.db-members,db-1.db-members,db-2.db-members", --http, "*:6434"]
          ports:
            - {name: metrics, containerPort: 6434}
          # No readiness probe: a failover would take every pod of the application out of its Service.
          startupProbe:
            httpGet: {path: /liveness, port: metrics}
            periodSeconds: 1
            failureThreshold: 30
          livenessProbe:
            httpGet: {path: /liveness, port: metrics}
          resources:
            requests: {cpu: 50m, memory: 32Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            runAsNonRoot: true
      containers:
        - name: shop
          image: shop.example.com/shop
          env:
            - {name: PGHOST, value: 127.0.0.1}
            - {name: PGPORT, value: "6432"}
            - {name: PGDATABASE, value: app}
            - {name: PGUSER, value: app}
            - name: PGPASSWORD
              valueFrom:
                secretKeyRef: {name: db-owner, key: password}
