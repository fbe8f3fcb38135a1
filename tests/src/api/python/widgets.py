"""A small operator written with the official Python client, and a user who exercises it.

    widgets.py URL CA CERTIFICATE KEY

The operator keeps a ConfigMap for each Widget, reports in its status, and holds it with a finalizer until the ConfigMap
is gone.
"""

import sys
import threading

from kubernetes import client, watch
from kubernetes.client.rest import ApiException

GROUP, NAMESPACE = "python.example.com", "default"
WIDGETS = (GROUP, "v1", NAMESPACE, "widgets")
FINALIZER = f"{GROUP}/config-map"
SCHEMA = {"type": "object", "properties": {
    "spec": {"type": "object", "default": {}, "properties": {"color": {"type": "string", "default": "grey"}}},
    "status": {"type": "object", "properties": {"observedGeneration": {"type": "integer"}}},
}}


def events(call, *arguments):
    """Lists and then watches for up to 20 seconds, yielding each event's type and raw object."""
    for event in watch.Watch().stream(call, *arguments, resource_version="0", timeout_seconds=20):
        yield event["type"], event["raw_object"]


def wait(call, arguments, holds):
    assert any(holds(*event) for event in events(call, *arguments)), f"{call.__name__}: timed out"


def install(api):
    definitions = client.ApiextensionsV1Api(api)
    definitions.create_custom_resource_definition({"metadata": {"name": f"widgets.{GROUP}"}, "spec": {
        "group": GROUP, "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"},
        "versions": [{"name": "v1", "served": True, "storage": True, "subresources": {"status": {}},
                      "schema": {"openAPIV3Schema": SCHEMA}}],
    }})
    wait(definitions.list_custom_resource_definition, (), lambda _, found: found["spec"]["group"] == GROUP and any(
        (c["type"], c["status"]) == ("Established", "True") for c in found["status"].get("conditions") or []))


def reconcile(core, custom, widget):
    metadata, name = widget["metadata"], widget["metadata"]["name"]
    if "deletionTimestamp" in metadata:
        core.delete_collection_namespaced_config_map(NAMESPACE, field_selector=f"metadata.name={name}")
        custom.patch_namespaced_custom_object(*WIDGETS, name, {"metadata": {"finalizers": None}})
    elif FINALIZER not in metadata.get("finalizers", []):
        custom.patch_namespaced_custom_object(*WIDGETS, name, {"metadata": {"finalizers": [FINALIZER]}})
    elif widget.get("status", {}).get("observedGeneration") != metadata["generation"]:
        config_map = {"metadata": {"name": name}, "data": widget["spec"]}
        try:
            core.create_namespaced_config_map(NAMESPACE, config_map)
        except ApiException as error:
            assert error.status == 409, error
            core.replace_namespaced_config_map(name, NAMESPACE, config_map)
        status = {"status": {"observedGeneration": metadata["generation"]}}
        custom.patch_namespaced_custom_object_status(*WIDGETS, name, status)


def operate(api):
    core, custom = client.CoreV1Api(api), client.CustomObjectsApi(api)
    for kind, widget in events(custom.list_namespaced_custom_object, *WIDGETS):
        if kind != "DELETED":
            reconcile(core, custom, widget)


def use(api):
    core, custom = client.CoreV1Api(api), client.CustomObjectsApi(api)

    def expect(generation, color):
        wait(custom.list_namespaced_custom_object, WIDGETS,
             lambda _, widget: widget.get("status") == {"observedGeneration": generation})
        assert core.read_namespaced_config_map("widget", NAMESPACE).data == {"color": color}

    custom.create_namespaced_custom_object(
        *WIDGETS, {"apiVersion": f"{GROUP}/v1", "kind": "Widget", "metadata": {"name": "widget"}})
    expect(1, "grey")
    custom.patch_namespaced_custom_object(*WIDGETS, "widget", {"spec": {"color": "red"}})
    expect(2, "red")
    for kind, widget in events(custom.list_namespaced_custom_object, *WIDGETS):
        if kind == "ADDED":
            custom.delete_namespaced_custom_object(*WIDGETS, "widget")
        elif kind == "DELETED":
            break
    assert not custom.list_namespaced_custom_object(*WIDGETS)["items"]
    assert not core.list_namespaced_config_map(NAMESPACE, field_selector="metadata.name=widget").items


if __name__ == "__main__":
    configuration = client.Configuration(host=sys.argv[1])
    configuration.ssl_ca_cert, configuration.cert_file, configuration.key_file = sys.argv[2:5]
    install(client.ApiClient(configuration))
    threading.Thread(target=operate, args=[client.ApiClient(configuration)], daemon=True).start()
    use(client.ApiClient(configuration))
