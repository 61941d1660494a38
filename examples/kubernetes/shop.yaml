# The publisher. See docs/guides/containers.md.
apiVersion: v1
kind: Secret # The controller's pod fills it, and so needs no right to create Secrets.
metadata: { name: n1.shop }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: shop }
spec:
  selector: { matchLabels: { app: shop } }
  template:
    metadata: { labels: { app: shop } }
    spec:
      automountServiceAccountToken: false
      shareProcessNamespace: true # Gives the pod an init process, so that a hung handler can be killed.
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: shop
          image: shop:0.1.0
          command: [python, shop.py]
          env:
            - { name: MESH_CREDENTIAL, value: /credential/n1.shop.json }
          readinessProbe: { httpGet: { path: /readyz, port: 9464 } }
          livenessProbe: { httpGet: { path: /livez, port: 9464 }, initialDelaySeconds: 10 }
          resources: { requests: { cpu: 50m, memory: 256Mi }, limits: { memory: 256Mi } }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: credential, mountPath: /credential, readOnly: true } # A `subPath` is never updated.
            - { name: state, mountPath: /state }
      volumes:
        # A list of `items` would hide the file that a cutover adds.
        - { name: credential, secret: { secretName: n1.shop, defaultMode: 0440 } }
        - { name: state, emptyDir: {} }
