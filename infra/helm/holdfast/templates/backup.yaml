{{- if .Values.backup.enabled -}}
{{- $name := include "holdfast.name" . -}}
{{- $values := .Values.backup -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "holdfast.metadata" (list . "-backup") | nindent 2 }}
spec:
  schedule: {{ toJson $values.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 3600 # a job that hangs would prevent all later ones
      template:
        metadata:
          labels: {{ merge (dict "app" (print $name "-backup")) ($values.podLabels | default dict) | toJson }}
          {{- with $values.podAnnotations }}
          annotations: {{ toJson . }}
          {{- end }}
        spec:
          {{- include "holdfast.pod" (list . $values) | nindent 10 }}
          restartPolicy: Never
          securityContext:
            {{- include "holdfast.user" . | nindent 12 }}
          containers:
            - name: backup
              {{- include "holdfast.container" (list . $values) | nindent 14 }}
              command:
                - sh
                - -ec
                - |
                  rm -f {{ $name }}-????????T??????Z.backup.*.tmp # left by jobs that were killed
                  holdfast backup "{{ $name }}-`date -u +%Y%m%dT%H%M%SZ`.backup"
                  ls -r {{ $name }}-????????T??????Z.backup | tail -n +{{ add1 $values.keep }} | xargs rm -f
              workingDir: /backup
              env:
                - {name: HOLDFAST_URL, value: "holdfasts://{{ $name }}-router:8420"}
                - {name: HOLDFAST_CA, value: /tls/authority.pem}
                - name: HOLDFAST_OPERATOR_KEY
                  valueFrom:
                    secretKeyRef: {name: {{ include "holdfast.keysSecret" . }}, key: operator_key}
                {{- include "holdfast.items" $values.env | indent 16 }}
              volumeMounts:
                - {name: authority, mountPath: /tls}
                - {name: backup, mountPath: /backup}
                {{- include "holdfast.items" $values.volumeMounts | indent 16 }}
          volumes:
            {{- include "holdfast.authorityVolume" . | nindent 12 }}
            - name: backup
              persistentVolumeClaim:
                claimName: {{ required "backup.claim must name a PersistentVolumeClaim, got none" $values.claim | quote }}
            {{- include "holdfast.items" $values.volumes | indent 12 }}
{{- end }}
