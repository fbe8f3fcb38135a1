"""The official Python client's typed calls over every API group.

    clients.py URL CA CERTIFICATE KEY CORPUS

The corpus is the folder of golden objects. Every call is found by the path that the client's own code names, so that a resource of the corpus
which the client cannot reach is an error. The client was generated from upstream's OpenAPI document: a response that does not fit its models raises.
"""

import copy
import inspect
import json
import pathlib
import re
import sys

from kubernetes import client, dynamic, watch
from kubernetes.client.rest import ApiException

CALL = re.compile(r"method='([A-Z]+)',\s*resource_path='([^']+)'")
NAMESPACE = "default"


def typed_calls(api):
    """Every method of every API class, by verb and path."""
    found = {}
    for class_name, kind in inspect.getmembers(client, inspect.isclass):
        if not class_name.endswith("Api"):
            continue
        instance = kind(api)
        for name, function in inspect.getmembers(kind, inspect.isfunction):
            call = CALL.search(inspect.getsource(function)) if name.endswith("_serialize") else None
            if call:
                found[(call[1], call[2])] = getattr(instance, name[1:].removesuffix("_serialize"))
    return found


class Resource:
    """One resource of the corpus."""

    def __init__(self, api, calls, dynamic_client, row):
        self.api, self.calls, self.dynamic, self.row = api, calls, dynamic_client, row
        self.path = row["path"].replace(f"/namespaces/{NAMESPACE}/", "/namespaces/{namespace}/")
        self.where = {"namespace": NAMESPACE} if "{namespace}" in self.path else {}

    def call(self, verb, sub="", **arguments):
        return self.calls[(verb, self.path + sub)](**self.where, **arguments)

    def can(self, verb, sub=""):
        return (verb, self.path + sub) in self.calls

    def model(self, value):
        """The corpus's JSON as an object of the model that a create takes and returns."""
        return inspect.signature(self.calls[("POST", self.path)]).return_annotation.from_dict(value)

    def review(self):
        try:
            created = self.call("POST", body=self.model(self.row["object"]))
            assert self.row.get("create_status", 201) == 201, created
        except ApiException as refused:
            assert refused.status == self.row.get("create_status"), refused

    def lifecycle(self):
        body = self.model(self.row["object"])
        name = body.metadata.name
        of = {"name": name}
        before = self.call("GET").metadata.resource_version
        created = self.call("POST", body=body, field_manager="python")
        kind = type(created)
        assert kind is type(body) and created.metadata.uid, created
        labels = {"metadata": {"labels": {"python": "yes"}}}
        assert self.call("PATCH", "/{name}", body=labels, **of).metadata.labels["python"] == "yes"
        read, replaced = self.put(of, annotate)
        assert type(read) is kind, read
        assert replaced.metadata.annotations["python"] == "replaced" and spec(replaced) == spec(read)
        applied = {"metadata": {"name": name, "labels": {"by": "apply"}}}
        kinds = self.dynamic.resources.get(api_version=replaced.api_version, kind=replaced.kind)
        again = kinds.server_side_apply(body={**applied, "apiVersion": replaced.api_version, "kind": replaced.kind},
                                        field_manager="applier", force_conflicts=True, **of, **self.where)
        assert again.metadata.labels["by"] == "apply"
        if "status" in self.row:
            assert type(self.call("GET", "/{name}/status", **of)) is kind
            self.call("PATCH", "/{name}/status", body={"status": self.row["status"]}, **of)
            assert type(self.put(of, lambda _: None, "/status")[1]) is kind
        if self.can("GET", "/{name}/scale"):
            assert self.put(of, two_replicas, "/scale")[1].spec.replicas == 2
        listed = self.call("GET", label_selector="python=yes")
        assert [item.metadata.name for item in listed.items] == [name], listed
        self.call("DELETE", "/{name}", **of, grace_period_seconds=0)
        self.finish(name)
        self.watched(name, before, kind)
        if self.can("DELETE"):
            self.call("DELETE", label_selector="python=yes")

    def put(self, of, change, under=""):
        """Reads, modifies and updates the object, retrying on conflict. Returns both versions."""
        for last in (False, False, False, True):
            read = self.call("GET", "/{name}" + under, **of)
            body = copy.deepcopy(read)
            change(body)
            try:
                return read, self.call("PUT", "/{name}" + under, body=body, **of)
            except ApiException as conflict:
                if last or conflict.status != 409:
                    raise

    def finish(self, name):
        """Finalizes a deleted object as a controller would."""
        try:
            self.call("PATCH", "/{name}", name=name, body={"metadata": {"finalizers": None}})
            if self.can("PUT", "/{name}/finalize"):
                left = self.call("GET", "/{name}", name=name)
                left.spec.finalizers = []
                self.call("PUT", "/{name}/finalize", name=name, body=left)
        except ApiException as gone:
            assert gone.status == 404, gone

    def watched(self, name, since, kind):
        events, seen = watch.Watch(), []
        lists = inspect.signature(self.calls[("GET", self.path)]).return_annotation.__name__.removesuffix("List")
        if not hasattr(client, lists):
            # The client derives the model from its list's, which for two kinds of one name in different groups is wrong.
            assert self.row["path"].endswith("/resourceclaims"), lists
            return
        selector = f"metadata.name={name}"
        of = dict(resource_version=since, field_selector=selector, timeout_seconds=10, **self.where)
        for event in events.stream(self.calls[("GET", self.path)], **of):
            assert type(event["object"]) is kind, event
            seen.append(event["type"])
            if seen[-1] == "DELETED":
                events.stop()
        assert seen[0] == "ADDED" and seen[-1] == "DELETED" and set(seen[1:-1]) == {"MODIFIED"}, seen


def annotate(object):
    object.metadata.annotations = {**(object.metadata.annotations or {}), "python": "replaced"}


def two_replicas(scale):
    scale.spec.replicas = 2


def spec(object):
    return getattr(object, "spec", None)


def run(url, ca, certificate, key, corpus):
    configuration = client.Configuration(host=url)
    configuration.ssl_ca_cert, configuration.cert_file, configuration.key_file = ca, certificate, key
    api = client.ApiClient(configuration)
    calls, dynamic_client = typed_calls(api), dynamic.DynamicClient(api)
    rows = [row for file in sorted(pathlib.Path(corpus).glob("*.json")) for row in json.loads(file.read_text())]
    failures = []
    created = client.CoreV1Api(api).create_namespaced_service_account(NAMESPACE, {"metadata": {"name": "default"}})
    assert isinstance(created, client.V1ServiceAccount), created
    for row in rows:
        resource = Resource(api, calls, dynamic_client, row)
        try:
            if row["object"] is None:
                resource.call("GET")
            elif resource.can("GET", "/{name}"):
                resource.lifecycle()
            else:
                resource.review()
        except Exception as error:
            failures.append(f"{row['path']}: {type(error).__name__}: {error}")
    discovered = len(dynamic_client.resources.search())
    minor = client.VersionApi(api).get_code().minor
    print(f"  {len(rows)} resources by {len(calls)} typed calls, {discovered} by discovery, of a server of 1.{minor}")
    return failures


if __name__ == "__main__":
    failures = run(*sys.argv[1:])
    print("\n".join(failures), file=sys.stderr)
    sys.exit(1 if failures else 0)
