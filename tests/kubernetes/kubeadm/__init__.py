"""Runs docs/operating/kubernetes.md on three kubeadm machines. `__main__.py` lists the steps."""
