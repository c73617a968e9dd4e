# Members with data. Three survive the loss of one; two need the witness for that.
members: 3

image:
  # Where you have pushed the image.
  repository: localhost/pg_ha
  # A tag of another major version of PostgreSQL cannot start on the existing volumes.
  tag: 0.9.0-pg15
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

auth:
  # These two shape a new group.
  database: app
  superuser: postgres
  # A Secret of yours with the superuser's password. Without it, the chart generates one. Edit it to change the password.
  existingSecret: ""
  passwordKey: password
  # The networks that may log in, which must include the pods'. Empty: all. They need TLS.
  allow: []
  # Lines for pg_hba.conf, which come before those that admit these networks. For clients without TLS:
  # "hostnossl all all 10.1.0.0/16 scram-sha-256".
  hba: []

# A login role for applications, which owns the database. Its URI is in the Secret RELEASE-owner.
owner:
  name: ""
  # A Secret of yours with the key password, in place of that one.
  existingSecret: ""

# More arguments for initdb, such as --locale=C.UTF-8. They shape a new group.
initdbArgs: []

# File names (*.sql, *.sh) and their text. The founder runs them once, in the order of their names.
initScripts: {}

# PostgreSQL's settings. A change restarts the members, one at a time.
settings: {}

# The group's configuration as TOML, as with --set-file config=group.toml. It cannot have hosts or the database, nor what
# another value sets. Running members apply a change.
config: ""

# RollingUpdate: an upgrade restarts the members. OnDelete: you delete their pods, as for a repair.
updateStrategy: RollingUpdate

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
  # How far back a restore can go. Empty: as before, and at first 7 days. A location that has backups needs a value.
  retention: ""
  # For directory: a ReadWriteMany claim of yours, or the size and class of the one that the chart makes.
  existingClaim: ""
  size: 50Gi
  className: ""
  # For pgbackrest: a Secret with the key pgbackrest.conf.
  existingSecret: ""
  # A subdirectory of the claim, or a stanza. A restored or detached group needs a new one.
  name: ""

# Starts a new group from backups. By default they are in the claim or Secret that the values under backup name.
restore:
  enabled: false
  # For example "2026-03-01 14:05:00+01". Empty: everything that is archived.
  time: ""
  # Another release's claim, or its Secret with pgbackrest.conf.
  existingClaim: ""
  existingSecret: ""
  # The backup.name of the group that has written them.
  name: ""

# Makes volumes that were moved or copied from another namespace or release a group of their own.
detach: false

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
# synchronous, strict or eventual. The first join needs it, unless the first group was founded with it.
consistency: ""
# logged or local: what the first join does with unlogged tables.
unlogged: ""

# zone or region: each member's region is its pod's label topology.kubernetes.io/zone or /region. Kubernetes 1.35 and
# later copy these from the node.
regionFrom: ""

# Makes this release another site of a group: members of its other release, such as db-0.db-members.shop, separated by
# commas. It needs the same auth values and Secrets, and another name. The region defaults to that name.
standbyOf: ""
# The group's settings for sites. failoverScope region: only the primary's region votes. syncRegion other: commits wait
# for another region. They exclude each other. Empty: as the group has them.
failoverScope: ""
syncRegion: ""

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
  # How long the clients' transactions, and then the handover, may each take.
  timeoutSeconds: 20

# required: never two members on one Kubernetes node. preferred: only where there is no other, as
# in a test cluster. The loss of that node then loses the data.
antiAffinity: required
# More rules, as in a pod's affinity.
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}

# Keeps a drain from stopping writes. In a group of two it allows no eviction.
disruptionBudget: true

# The members' account, for example for a cloud's workload identity. Without create or a name: the namespace's default.
serviceAccount:
  create: false
  name: ""
  annotations: {}
  automountToken: false

# For the members' pods, as Kubernetes writes env, envFrom, volumes and volumeMounts.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

# Begins the objects' names, in place of the release's name. Under another name the group starts on new volumes.
fullnameOverride: ""

# Where the platform assigns the ids, as OpenShift does, set the three to null.
podSecurityContext:
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile:
    type: RuntimeDefault
