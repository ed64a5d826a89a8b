"""An Ingress on a cluster whose services and load balancers are Viaduct's: reached by its address from outside."""

import json
import time

import images

MANIFEST = """apiVersion: apps/v1
kind: Deployment
metadata: {name: page}
spec:
  replicas: 2
  selector: {matchLabels: {app: page}}
  template:
    metadata: {labels: {app: page}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - {name: page, image: "@IMAGE@", args: [netexec, --http-port=8080], readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1}}
---
apiVersion: v1
kind: Service
metadata: {name: page}
spec: {selector: {app: page}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: page}
spec:
  ingressClassName: viaduct
  rules:
    - host: page.example
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: page, port: {number: 80}}}}]}
"""


def check(cluster):
    """Asks for a page by its host from outside; returns what was wrong."""
    kubectl = cluster.control.kubectl
    kubectl("-n", "viaduct", "rollout", "status", "daemonset", "viaduct-ingress", "--timeout=120s")
    kubectl("apply", "-f", "-", input=MANIFEST.replace("@IMAGE@", images.latest("agnhost")))
    kubectl("rollout", "status", "deployment", "page", "--timeout=120s")
    try:
        addresses = wait_for_addresses(kubectl)
        if len(addresses) != 2:
            return [f"the Ingress's status has {addresses}, and not an address of each family"]
        return [bad for address in addresses for bad in ask(cluster.control, address)]
    finally:
        kubectl("delete", "deployment,service,ingress", "page")


def wait_for_addresses(kubectl):
    """The addresses in the Ingress's status."""
    addresses = []
    for _ in range(60):
        status = json.loads(kubectl("get", "ingress", "page", "--output=json"))["status"]
        addresses = [it["ip"] for it in status.get("loadBalancer", {}).get("ingress", []) if "ip" in it]
        if addresses:
            break
        time.sleep(0.5)
    return addresses


def ask(client, address):
    """Asks ten times there; returns what was wrong."""
    at = f"[{address}]" if ":" in address else address
    command = ["curl", "--silent", "--show-error", "--max-time", 10, "--header", "Host: page.example"]
    answers = {client.run(*command, f"http://{at}/header?key=X-Forwarded-For").strip() for _ in range(10)}
    own = client.run("ip", "-json", "address")
    known = {it["local"] for link in json.loads(own) for it in link["addr_info"]}
    return [f"{address}: a pod takes the client for {answer!r}" for answer in answers if answer not in known]
