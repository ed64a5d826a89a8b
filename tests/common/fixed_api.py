"""fixed_api.py FILE: an API server on 127.0.0.1:6443 that lists fixed objects and prints each Event.

FILE holds a JSON object that maps resource names, such as `ingresses`, to their items.
An object in place of a list is served as it is, under its own name.
"""

import json
import sys
import time
from pathlib import Path

from mock_api import Json, MockApi, failure

OBJECTS = json.loads(Path(sys.argv[1]).read_text())


class FixedApi(MockApi):
    def locate(self, path: str) -> tuple[str, str]:
        return path.rsplit("/", 1)[-1], ""

    def items(self, resource: str, query: Json) -> Json:
        items = OBJECTS.get(resource, [])
        return items if isinstance(items, dict) else {"metadata": {"resourceVersion": "1"}, "items": items}

    def create(self, item: Json) -> Json:
        print(json.dumps(item), flush=True)
        return item

    def patch(self, resource: str, name: str, patch: Json) -> Json:
        return failure(501, "NotImplemented")


server = FixedApi(("127.0.0.1", 6443))
print("ready", flush=True)
time.sleep(90)
# A test that waits for an Event reads this line instead of hanging.
print("no Event", flush=True)
server.acceptor.join()
