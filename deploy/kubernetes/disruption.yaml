# A node may be drained only while the other two members are available.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pontoon
  labels: {app.kubernetes.io/name: pontoon}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: pontoon}
