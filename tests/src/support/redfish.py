"""A BMC on sushy-tools, which talks to the test as bmc.py does."""

import sys

import bcrypt
from sushy_tools.emulator.main import app
from sushy_tools.emulator.resources.systems.fakedriver import FakeDriver
from werkzeug.serving import WSGIRequestHandler, make_server

address, username, password, guid, mac, folder = sys.argv[1:]
ORDERS = {"On": "on", "ForceOff": "off", "GracefulShutdown": "shutdown", "Pxe": "network"}


def ask(request):
    print(request, flush=True)
    return sys.stdin.readline().strip()


store_boot_device = FakeDriver.set_boot_device
FakeDriver.set_boot_device = lambda self, system, name: (ask(ORDERS[name]), store_boot_device(self, system, name))
FakeDriver.set_power_state = lambda self, system, name: ask(ORDERS[name])
FakeDriver.get_power_state = lambda self, system: ask("read").title()
WSGIRequestHandler.log_request = lambda *_: None

with open(f"{folder}/users", "w") as users:
    print(f"{username}:{bcrypt.hashpw(password.encode(), bcrypt.gensalt(4)).decode()}", file=users)
app.configure(extra_config={
    "SUSHY_EMULATOR_STATE_DIR": folder,
    "SUSHY_EMULATOR_AUTH_FILE": f"{folder}/users",
    "SUSHY_EMULATOR_FAKE_DRIVER": True,
    "SUSHY_EMULATOR_FAKE_SYSTEMS": [{"uuid": guid, "name": "one", "nics": [{"mac": mac}]}],
})
server = make_server(address, 0, app, ssl_context="adhoc")
print(server.port, flush=True)
server.serve_forever()
