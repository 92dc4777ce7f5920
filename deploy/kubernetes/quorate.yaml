# Three servers, in any namespace. Push the Dockerfile's image to your registry and put its name below. Then:
#
#   quorate keys generate cluster.key
#   quorate tokens generate tokens.toml --name admin --role write
#   kubectl create secret generic quorate --from-file=cluster.key --from-file=tokens.toml
#   kubectl apply -f quorate.yaml
#   kubectl exec quorate-0 -- quorate raft peers
#
# It needs three nodes. To try it on one: sed /minDomains:/d quorate.yaml | kubectl apply -f -
#
# Update:   kubectl apply -f quorate.yaml && sh roll.sh
# Restart:  kubectl rollout restart statefulset quorate && sh roll.sh
#           Only roll.sh, which is beside this file, replaces the pods: one by one, while the others are ready.
#           If all run but none is ready, and the update is the repair:
#           kubectl delete pods -l app.kubernetes.io/name=quorate
# Grow:     raise `replicas`, and nothing else.
# Shrink:   lower it by one, run `quorate force-leave POD` in another pod, and delete the claim data-POD.
#           Do not use `leave`: Kubernetes starts that server again.
#           With QUORATE_LEAVE_ON_STOP set to "true" below, lower it by any number, and delete the claims.
# Replace:  delete a pod and its claim, one server at a time.
# TLS:      add the files to the Secret, and QUORATE_TLS_CERT and QUORATE_TLS_KEY below. The probes stay as they are.
# Servers notice new tokens and certificates in the Secret by themselves.

# Gives each pod a name that outlasts its address.
apiVersion: v1
kind: Service
metadata:
  name: quorate-peers
spec:
  clusterIP: None
  # No server is ready before it has found the others.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: quorate}
  ports:
    - {name: quorate, port: 7946}
---
# For clients: it leads to ready servers only.
apiVersion: v1
kind: Service
metadata:
  name: quorate
spec:
  selector: {app.kubernetes.io/name: quorate}
  ports:
    - {name: quorate, port: 7946}
    - {name: api, port: 7947}
    - {name: etcd, port: 2379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: quorate}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
spec:
  serviceName: quorate-peers
  replicas: 3
  # Started in order, the first pod would wait for a quorum for ever.
  podManagementPolicy: Parallel
  # With Parallel, a RollingUpdate deletes a ready pod while another is down, and ignores the budget. See roll.sh.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: quorate}
  template:
    metadata:
      labels: {app.kubernetes.io/name: quorate}
    spec:
      # A leader hands over first, in nine seconds at most.
      terminationGracePeriodSeconds: 30
      # Services named quorate would become variables that look like settings.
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
            matchLabels: {app.kubernetes.io/name: quorate}
      containers:
        - name: quorate
          image: localhost/quorate
          imagePullPolicy: IfNotPresent
          args: [start]
          env:
            - name: QUORATE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: DOMAIN, value: "quorate-peers.$(NAMESPACE).svc"}
            # Servers of another namespace never join these, even with a copy of the key.
            - name: QUORATE_CLUSTER_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: QUORATE_BIND, value: "0.0.0.0:7946"}
            - {name: QUORATE_ADVERTISE, value: "$(QUORATE_NAME).$(DOMAIN):7946"}
            # The founders are named one by one: a name for all could show each of them different servers.
            - name: QUORATE_PEER
              value: quorate-0.$(DOMAIN):7946 quorate-1.$(DOMAIN):7946 quorate-2.$(DOMAIN):7946
            - {name: QUORATE_BOOTSTRAP_EXPECT, value: "3"}
            - {name: QUORATE_KEY, value: /etc/quorate/cluster.key}
            - {name: QUORATE_HTTP, value: "0.0.0.0:7947"}
            - {name: QUORATE_ETCD, value: "0.0.0.0:2379"}
            - {name: QUORATE_HTTP_TOKENS, value: /etc/quorate/tokens.toml}
            # `health` warns if the quorum depends on one node.
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - {name: QUORATE_TAG, value: "node=$(NODE_NAME)"}
          ports:
            - {name: quorate, containerPort: 7946}
            - {name: api, containerPort: 7947}
            - {name: etcd, containerPort: 2379}
          # The probes are commands, since the kubelet has no client certificate for HTTP.
          startupProbe:
            exec: {command: [quorate, status]}
            periodSeconds: 3
            timeoutSeconds: 10
            failureThreshold: 200
          readinessProbe:
            exec: {command: [quorate, health, --ready]}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 2
          # `status` succeeds without a quorum, which no restart would bring back.
          livenessProbe:
            exec: {command: [quorate, status]}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 3
          # The sum in docs/reference/limits.md, and a million small keys. A limit on CPU would delay heartbeats.
          resources:
            requests: {cpu: 250m, memory: 3200Mi}
            limits: {memory: 3200Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            - {name: secret, mountPath: /etc/quorate, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secret
          secret: {secretName: quorate, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
