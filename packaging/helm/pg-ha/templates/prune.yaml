# This refuses an upgrade whose rolling update would cost a working group its majority. And before Kubernetes stops the
# members that a smaller release lacks, it removes them from the group, so that the majority shrinks with it. A group that
# is down can still be upgraded.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "pg-ha.name" . }}-prune
  labels: {{- include "pg-ha.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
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
      automountServiceAccountToken: false
      {{- with (.Values.affinity | default dict).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      restartPolicy: Never
      containers:
        - name: prune
          {{- include "pg-ha.container" . | nindent 10 }}
          resources: {{ toJson .Values.witness.resources }}
          command:
            - bash
            - -c
            - |
              # By the pods' names: a list that was copied from another namespace has other domains.
              lists() { [[ ",$1" == *",${2%%.*}."* ]]; }
              for peer in ${PG_HA_PEERS//,/ }; do
                if lists "$PRESENT_PEERS" "$peer"; then kept+=$peer,; fi
              done
              if [[ $kept && $ROLLOUT && $ROLLOUT != "$PRESENT_ROLLOUT" ]]; then
                pg_ha run --peers "$kept" --check-restart "$RESTART_ORDER" || exit
              fi
              # Only this release's own members, since the group may have another site.
              first=${PG_HA_PEERS%%,*}
              for peer in ${PRESENT_PEERS//,/ }; do
                lists "$PG_HA_PEERS" "$peer" || leaving+=${peer%%.*}.${first#*.},
              done
              if [[ $leaving ]]; then PG_HA_LEAVING=$leaving exec pg_ha run --prune; fi
          env:
            {{- include "pg-ha.login" . | nindent 12 }}
            - name: PG_HA_PEERS
              value: {{ include "pg-ha.peers" . | quote }}
            - name: RESTART_ORDER
              value: {{ include "pg-ha.restartOrder" . | quote }}
            - name: ROLLOUT
              value: {{ include "pg-ha.rollout" . | quote }}
            - name: PRESENT_ROLLOUT
              valueFrom:
                configMapKeyRef: {name: {{ include "pg-ha.name" . }}-peers, key: rollout, optional: true}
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
