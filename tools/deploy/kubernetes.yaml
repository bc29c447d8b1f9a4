# A cluster of three nodes, each on its own volume. The nodes' certificates come first, from
# cert-manager (docs/CERTIFICATES.md) or by these commands:
#   dyn-cli security init certs --host dynamo-py --host dynamo-0.dynamo-nodes \
#       --host dynamo-1.dynamo-nodes --host dynamo-2.dynamo-nodes
#   kubectl create secret generic dynamo-nodes --from-file=certs/nodes
#   kubectl apply -f tools/deploy/kubernetes.yaml
# Pods with the label `dynamo-py-client: "true"` connect to dynamo-py:7700.

# The address of each node. Nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: dynamo-nodes
  labels: {app: dynamo-py}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: dynamo-py}
  ports:
    - {name: clients, port: 7700}
    - {name: nodes, port: 7701}
---
# Where clients begin. They learn the nodes' own addresses there.
apiVersion: v1
kind: Service
metadata:
  name: dynamo-py
  labels: {app: dynamo-py}
spec:
  selector: {app: dynamo-py}
  ports:
    - {name: clients, port: 7700}
    - {name: http, port: 7702}
---
# Who reaches which port. Probes come from the pod's own machine, which is always let in.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: dynamo-py
  labels: {app: dynamo-py}
spec:
  podSelector:
    matchLabels: {app: dynamo-py}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: dynamo-py}
    - from:
        - podSelector:
            matchLabels: {dynamo-py-client: "true"}
      ports:
        - {port: clients}
        - {port: http}
---
# With three copies of each key, two must be up.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dynamo-py
  labels: {app: dynamo-py}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: dynamo-py}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dynamo
  labels: {app: dynamo-py}
spec:
  serviceName: dynamo-nodes
  replicas: 3
  # Together: none of them is ready before most have started.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: dynamo-py}
  template:
    metadata:
      labels: {app: dynamo-py}
    spec:
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: dynamo-py}
      containers:
        - name: node
          image: dynamo-py
          env:
            - name: DYN_NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: DYN_NODE_ADVERTISE
              value: $(DYN_NODE_NAME).dynamo-nodes:7700
            - name: DYN_NODE_PEER_ADVERTISE
              value: $(DYN_NODE_NAME).dynamo-nodes:7701
            # The nodes to begin with. Pods that are added later join them.
            - name: DYN_NODE_SEEDS
              value: dynamo-0.dynamo-nodes:7701,dynamo-1.dynamo-nodes:7701,dynamo-2.dynamo-nodes:7701
            - name: DYN_NODE_EXPECT
              value: "3"
            - name: DYN_NODE_SECURITY_DIRECTORY
              value: /security
            # With cert-manager, uncomment this and give it the URI of the nodes' certificate.
            # - name: DYN_NODE_SECURITY_NODE_NAMES
            #   value: spiffe://cluster.local/ns/default/dynamo-py
          ports:
            - {name: clients, containerPort: 7700}
            - {name: nodes, containerPort: 7701}
            - {name: http, containerPort: 7702}
          livenessProbe:
            httpGet: {path: /health/live, port: http, scheme: HTTPS}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /health/ready, port: http, scheme: HTTPS}
            periodSeconds: 5
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: security, mountPath: /security, readOnly: true}
      volumes:
        - name: security
          secret: {secretName: dynamo-nodes, defaultMode: 0400}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
