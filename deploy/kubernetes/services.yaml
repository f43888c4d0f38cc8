# DNS names for the members, such as pontoon-0.pontoon-peers. They must resolve before the pods are ready,
# because members need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: pontoon-peers
  labels: {app.kubernetes.io/name: pontoon}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: pontoon}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
---
# For clients: routes to any ready member.
apiVersion: v1
kind: Service
metadata:
  name: pontoon
  labels: {app.kubernetes.io/name: pontoon}
spec:
  selector: {app.kubernetes.io/name: pontoon}
  ports:
    - {name: client, port: 2379, targetPort: client}
