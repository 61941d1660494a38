# The controller with its bus. See docs/guides/containers.md.
apiVersion: v1
kind: ServiceAccount
metadata: { name: mesh }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: mesh }
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [n1.shop, n1.stock], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: mesh }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: mesh }
subjects: [{ kind: ServiceAccount, name: mesh }]
---
apiVersion: v1
kind: Service
metadata: { name: mesh }
spec:
  # The bus must stay reachable while the controller is not ready.
  publishNotReadyAddresses: true
  selector: { app: mesh }
  ports:
    - { name: bus, port: 4222 }
    - { name: metrics, port: 9464 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: mesh }
spec:
  serviceName: mesh
  replicas: 1 # A mesh has one controller and one state directory.
  podManagementPolicy: Parallel # Otherwise an update waits for ever for a pod that is not ready.
  selector: { matchLabels: { app: mesh } }
  template:
    metadata: { labels: { app: mesh } }
    spec:
      serviceAccountName: mesh
      terminationGracePeriodSeconds: 90
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: mesh
          image: mesh:0.1.0
          args: [up, --no-host, --http, "0.0.0.0:9464"]
          workingDir: /etc/mesh
          env:
            - { name: MESH_DIR, value: /var/lib/mesh/.mesh }
          # A liveness probe would stop the bus with the controller, which `mesh up` restarts by itself.
          readinessProbe: { httpGet: { path: /readyz, port: 9464 } }
          resources: { requests: { cpu: 250m, memory: 1Gi }, limits: { memory: 1Gi } }
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/mesh, readOnly: true }
            - { name: state, mountPath: /var/lib/mesh }

        # Keeps the Secret of each user in step with that user's files.
        - name: secrets
          image: mesh:0.1.0
          env:
            - { name: USERS, value: n1.shop n1.stock }
          command:
            - sh
            - -c
            - |
              account=/var/run/secrets/kubernetes.io/serviceaccount
              secrets=https://kubernetes.default.svc/api/v1/namespaces/$(cat $account/namespace)/secrets
              entry() {
                content=$(base64 -w0 "/var/lib/mesh/.mesh/credentials/$1" 2>/dev/null) &&
                  printf '"%s":"%s"' "$1" "$content"
              }
              trap exit TERM
              while sleep 2; do
                previous=$sent sent=
                for user in $USERS; do
                  # The end of a cutover renames the .move file over the credential. Reading it first
                  # never leaves a service with the old credential alone.
                  move=$(entry "$user.json.move")
                  data=$(entry "$user.json")${move:+,$move} || continue
                  # Each is also sent once a minute, in case its Secret has been created again.
                  digest=$(echo "$data $(date +%M)" | sha256sum)
                  case $previous in *"$digest"*) ;; *)
                    echo "[{\"op\":\"add\",\"path\":\"/data\",\"value\":{$data}}]" |
                      curl "$secrets/$user" --request PATCH --data @- --output /dev/null \
                        --fail --silent --show-error --max-time 10 --cacert $account/ca.crt \
                        --oauth2-bearer "$(cat $account/token)" \
                        --header 'Content-Type: application/json-patch+json' ||
                      { echo "cannot update the Secret $user"; continue; }
                  esac
                  sent="$sent $digest"
                done
              done
          resources: { requests: { cpu: 10m, memory: 32Mi }, limits: { memory: 32Mi } }
          securityContext: *restricted
          volumeMounts:
            - { name: state, mountPath: /var/lib/mesh, readOnly: true }
      volumes:
        - { name: config, configMap: { name: mesh } }
  volumeClaimTemplates:
    - metadata: { name: state }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } } # More than `max_bytes` and the dead letters.
