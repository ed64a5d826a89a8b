"""The API server on the switch."""

import sys
from pathlib import Path

from sandbox import background

sys.path.append(str(Path(__file__).resolve().parents[1] / "common"))
from mock_api import MockApi

ADDRESS = ("192.0.2.254", 6443)


class ApiServer(MockApi):
    paths = (
        "/api/v1/",
        "/apis/discovery.k8s.io/v1/",
        "/apis/networking.k8s.io/v1/",
        "/apis/policy.networking.k8s.io/v1beta1/",
    )
    sends_bookmarks = True
    spawn = staticmethod(background)

    def __init__(self) -> None:
        super().__init__(ADDRESS)
