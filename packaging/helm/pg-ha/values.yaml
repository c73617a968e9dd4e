# Members with data. Three survive the loss of one; two need the witness for that.
members: 3

image:
  # Where you have pushed the image.
  repository: localhost/pg_ha
  # A tag of another major version of PostgreSQL cannot start on the existing volumes.
  tag: 0.4.0-pg15
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# These and initScripts shape a new group, and change no existing one.
auth:
  database: app
  superuser: postgres
  # A Secret of yours with the superuser's password. Without it, the chart generates one.
  existingSecret: ""
  passwordKey: password
  # The networks that may log in, which must include the pods'. Empty: all.
  allow: []

# File names (*.sql, *.sh) and their text. The founder runs them once, in the order of their names.
initScripts: {}

# PostgreSQL's settings. A change restarts the members, one at a time.
settings: {}

# Kubernetes does not let an upgrade change these.
storage:
  size: 10Gi
  # Empty: the default class.
  className: ""

resources:
  requests:
    cpu: 250m
    memory: 512Mi

# A vote without data, in a pod of its own.
witness:
  enabled: false
  storageSize: 1Gi
  resources:
    requests:
      cpu: 50m
      memory: 128Mi

backup:
  enabled: false
  # directory: a volume that all members mount. pgbackrest: as its configuration says, for example S3.
  driver: directory
  # Cron syntax, in UTC.
  schedule: "@daily"
  retention: 7 days
  # For directory: a ReadWriteMany claim of yours, or the size and class of the one that the chart makes.
  existingClaim: ""
  size: 50Gi
  className: ""
  # For pgbackrest: a Secret with the key pgbackrest.conf.
  existingSecret: ""

# These need the Prometheus Operator's resources.
monitoring:
  podMonitor: false
  # The rules cover all groups that a Prometheus scrapes, so one release should install them.
  alerts: false
  # The labels by which your Prometheus selects both.
  labels: {}

# The group's region, and a member of the cluster that a new group joins as a writable region.
region: ""
join: ""

# A new group's part in a sharded cluster. The image must have Citus.
sharding:
  # Makes it the coordinator group, to which the applications connect.
  coordinator: false
  # Makes it a shard group: a member of the coordinator's release, such as db-0.db-members.
  shardOf: ""

tls:
  # A Secret with tls.crt, tls.key and ca.crt, as cert-manager writes it. Without it, pg_ha makes certificates.
  existingSecret: ""
  # More names for the certificates that pg_ha makes, such as a load balancer's.
  extraNames: []

# The read-write and the read-only Service.
service:
  type: ClusterIP
  port: 5432
  annotations: {}

clusterDomain: cluster.local

stop:
  # For how long a stopping member still takes clients, while the Services learn of it.
  delaySeconds: 3
  # How long the clients' transactions, and then the switchover, may each take.
  timeoutSeconds: 20

# required: never two members on one Kubernetes node. preferred: only where there is no other.
antiAffinity: preferred
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}

# Where the platform assigns the ids, as OpenShift does, set the three to null.
podSecurityContext:
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile:
    type: RuntimeDefault
