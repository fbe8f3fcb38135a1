"""An operator on the framework Kopf, which `kopf.txt` exercises.

Kopf does the rest by itself: it discovers kinds as they are defined, announces itself in a peering object, keeps its
progress in annotations and the status, holds objects with a finalizer, posts events, and registers its webhooks.
"""

import os

import kopf

GROUP = "kopf.example.com"


@kopf.on.startup()
def configure(settings, **_):
    settings.admission.managed = GROUP
    settings.admission.server = kopf.WebhookServer(
        addr="127.0.0.1", port=int(os.environ["WEBHOOK_PORT"]),
        cafile="ca.crt", certfile="server.crt", pkeyfile="server.key")


@kopf.on.mutate(GROUP, "widgets", operations=["CREATE"])
def paint(patch, **_):
    patch.spec["color"] = "grey"


@kopf.on.validate(GROUP, "widgets", operations=["CREATE", "UPDATE"])
def limit(spec, warnings, **_):
    warnings.append("sizes are in inches")
    if spec.get("size", 0) > 10:
        raise kopf.AdmissionError("too large", code=403)


@kopf.on.create(GROUP, "widgets")
def created(spec, **_):
    return {"color": spec["color"]}


@kopf.on.update(GROUP, "widgets", field="spec.size")
def resized(old, new, **_):
    return {"by": new - old}


@kopf.on.delete(GROUP, "widgets")
def deleted(body, **_):
    kopf.info(body, reason="Farewell", message="cleaned up")
