# Without peer certificates, anything that can reach the peer port is trusted as a member. This policy admits
# only members to that port, provided that the cluster's network enforces policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: pontoon
  labels: {app.kubernetes.io/name: pontoon}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: pontoon}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: pontoon}
      ports:
        - {port: peer}
    - ports:
        - {port: client}
        - {port: metrics}
