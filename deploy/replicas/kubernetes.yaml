# Identical replicas of the booking example, without volumes.
# Push the Dockerfile's image to your registry, and put its name and
# your bucket below. bucket.env has lines such as AWS_ACCESS_KEY_ID=... Keep both keys: the backups need them.
#
#   quorate keys generate cluster.key
#   quorate keys generate --text backup.key
#   kubectl create secret generic bookings-key --from-file=quorate=cluster.key
#   kubectl create secret generic bookings-backup-key --from-file=QUORATE_BACKUP_KEY_TEXT=backup.key
#   kubectl create secret generic bookings-bucket --from-env-file=bucket.env
#   kubectl apply -f kubernetes.yaml
#
# It needs three nodes. To try it on one: sed /minDomains:/d kubernetes.yaml | kubectl apply -f -
#
# Check:    kubectl exec deployment/bookings -- quorate health. The Service `bookings` has the page, at port 80.
# Update:   kubectl apply -f kubernetes.yaml && kubectl rollout status deployment bookings
# Scale:    kubectl scale deployment bookings --replicas 7. After zero, it takes three to come back.
#           Scaling down ignores the spread. Restore it by: kubectl rollout restart deployment bookings

# One name for all replicas.
apiVersion: v1
kind: Service
metadata:
  name: bookings-peers
spec:
  clusterIP: None
  # No replica is ready before it has found the others.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: bookings}
  ports:
    - {name: quorate, port: 7946}
---
# For guests: it leads to ready replicas only.
apiVersion: v1
kind: Service
metadata:
  name: bookings
spec:
  selector: {app.kubernetes.io/name: bookings}
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: bookings
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: bookings}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: bookings
spec:
  replicas: 3
  # An old pod stops only when a new one has stayed ready for so long.
  minReadySeconds: 10
  strategy:
    # If all old pods crash, it takes three new ones to restore the cluster. Beside three sound pods, a bad release
    # gets two of the five votes.
    rollingUpdate: {maxSurge: 3, maxUnavailable: 0}
  selector:
    matchLabels: {app.kubernetes.io/name: bookings}
  template:
    metadata:
      labels: {app.kubernetes.io/name: bookings}
    spec:
      # It has to cover preStop and QUORATE_GRACE.
      terminationGracePeriodSeconds: 30
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 7946
        # Otherwise each start would open the data to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          # With two open nodes the third pod waits. It would give one node a majority, and never move back.
          minDomains: 3
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app.kubernetes.io/name: bookings}
          matchLabelKeys: [pod-template-hash]
        # DoNotSchedule would insist on zones, but leave pods pending on nodes that have none.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: bookings}
          matchLabelKeys: [pod-template-hash]
      containers:
        - name: app
          image: localhost/bookings
          imagePullPolicy: IfNotPresent
          # The other settings, and the command, are those of the image.
          env:
            # Servers of another namespace never join these, even with a copy of the key.
            - name: QUORATE_CLUSTER_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # A mount at the image's /run/secrets would leave no place for a service account's token.
            - {name: QUORATE_KEY, value: /etc/bookings/quorate}
            - {name: QUORATE_PEER, value: "bookings-peers:7946"}
            - {name: QUORATE_BACKUP_TO, value: "s3://bucket/app"}
            - {name: QUORATE_GRACE, value: "25"}
            - {name: UVICORN_TIMEOUT_GRACEFUL_SHUTDOWN, value: "10"}
            # Spreads the votes of more than five replicas. It is empty unless Kubernetes copies the node's label to
            # the pod (the feature PodTopologyLabelsAdmission).
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            # `health` warns if the quorum depends on one node.
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - {name: QUORATE_TAG, value: "zone=$(ZONE) node=$(NODE_NAME)"}
          envFrom:
            - secretRef: {name: bookings-bucket}
            # Without it the backups are not encrypted.
            - secretRef: {name: bookings-backup-key, optional: true}
          ports:
            - {name: http, containerPort: 8000}
            - {name: quorate, containerPort: 7946}
          # The page needs no quorum, which no restart would bring back.
          startupProbe:
            httpGet: {path: /, port: http}
            periodSeconds: 3
            failureThreshold: 200
          livenessProbe:
            httpGet: {path: /, port: http}
            periodSeconds: 20
            timeoutSeconds: 10
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
          # The service takes a moment to stop sending guests.
          lifecycle:
            preStop: {sleep: {seconds: 3}}
          # docs/operations/sizing.md has the memory for a larger store. A limit on CPU would delay heartbeats.
          # A node that runs short of disk first evicts the pods that use more than they request. Request twice the memory.
          resources:
            requests: {cpu: 250m, memory: 1Gi, ephemeral-storage: 2Gi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/bookings}
            - {name: key, mountPath: /etc/bookings, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: key
          secret: {secretName: bookings-key, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
        - name: data
          emptyDir: {}
