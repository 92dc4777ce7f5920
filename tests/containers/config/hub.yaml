# kube-proxy exits when its Node is deleted, so the hub's proxy has a Node of its own. No kubelet runs there.
apiVersion: v1
kind: Node
metadata:
  name: hub
spec:
  unschedulable: true
status:
  addresses:
    - {type: InternalIP, address: 10.77.0.1}
