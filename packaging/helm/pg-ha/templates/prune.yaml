# Before Kubernetes stops the members that a smaller release lacks, this removes them from the group, so that the
# majority shrinks with it. Otherwise it does not connect, and so a group that is down can still be upgraded.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "pg-ha.name" . }}-prune
  labels: {{- include "pg-ha.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  # A job that Helm has given up on must not shrink the group later.
  activeDeadlineSeconds: 280
  template:
    metadata:
      # Without the members' labels, which the Services and the disruption budget select.
      labels: {{ toJson .Values.podLabels }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "pg-ha.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: prune
          {{- include "pg-ha.container" . | nindent 10 }}
          resources: {{ toJson .Values.witness.resources }}
          command:
            - bash
            - -c
            - |
              for peer in ${PRESENT_PEERS//,/ }; do
                [[ ",$PG_HA_PEERS," == *",$peer,"* ]] || exec pg_ha run --prune
              done
          env:
            {{- include "pg-ha.login" . | nindent 12 }}
            - name: PG_HA_PEERS
              value: {{ include "pg-ha.peers" . | quote }}
            # Argo CD runs this hook before the installation too, when neither this nor the Secret exists.
            - name: PRESENT_PEERS
              valueFrom:
                configMapKeyRef: {name: {{ include "pg-ha.name" . }}-peers, key: peers, optional: true}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: superuser, mountPath: /etc/pg-ha/superuser, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: superuser
          secret:
            {{- include "pg-ha.password" . | nindent 12 }}
            optional: true
