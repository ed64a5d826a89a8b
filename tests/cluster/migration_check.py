"""Runs `viaduct check --migrate` against a real API server, as docs/migrate.md describes."""

import subprocess

import viaduct

OBJECTS = """
apiVersion: v1
kind: Service
metadata: {name: legacy}
spec: {ports: [{port: 80}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: legacy
  annotations: {nginx.ingress.kubernetes.io/configuration-snippet: "deny all;"}
spec:
  ingressClassName: nginx
  defaultBackend: {service: {name: legacy, port: {number: 80}}}
"""
EXPECTED = ("works Service default/legacy", "refused Ingress default/legacy", "configuration-snippet", "unread 0")


def check(cluster):
    """Returns the command's output, unless it accepts the Service and refuses the snippet."""
    control = cluster.control
    control.kubectl("apply", "-f", "-", input=OBJECTS)
    kubeconfig = f"KUBECONFIG={cluster.folder / 'keys/admin.conf'}"
    command = control.command("env", kubeconfig, viaduct.built() / "viaduct", "check", "--migrate")
    done = subprocess.run(command, text=True, capture_output=True, check=False)
    control.kubectl("delete", "-f", "-", input=OBJECTS)
    output = " ".join(done.stdout.split())
    passed = done.returncode == 1 and all(it in output for it in EXPECTED)
    return [] if passed else [f"exit code {done.returncode}: {done.stdout}{done.stderr}"]
