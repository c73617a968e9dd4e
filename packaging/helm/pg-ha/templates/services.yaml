# The members' host names. They must resolve before a member is ready, or no group could form.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "pg-ha.name" . }}-members
  labels: {{- include "pg-ha.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "pg-ha.selector" . | nindent 4 }}
  ports:
    - {name: postgres, port: 5432}
{{- range $suffix, $port := dict "rw" "read-write" "ro" "read-only" }}
---
# Every member's router leads to the right server, so no label has to follow the primary.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "pg-ha.name" $ }}-{{ $suffix }}
  labels: {{- include "pg-ha.labels" $ | nindent 4 }}
  annotations: {{ toJson $.Values.service.annotations }}
spec:
  type: {{ $.Values.service.type }}
  selector:
    {{- include "pg-ha.selector" $ | nindent 4 }}
    app.kubernetes.io/component: data
  ports:
    - {name: postgres, port: {{ $.Values.service.port }}, targetPort: {{ $port }}}
{{- end }}
