"""A BMC on pyghmi. It prints its port, and then each request, which the test answers with a line: on or off."""

import sys
import uuid

from pyghmi.ipmi.bmc import Bmc
from pyghmi.ipmi.private import session

address, username, password, guid = sys.argv[1:]


def ask(request):
    print(request, flush=True)
    return sys.stdin.readline().strip()


class Chassis(Bmc):
    def get_system_guid(self):
        return uuid.UUID(guid)

    def get_power_state(self):
        return ask("read")

    def power_on(self):
        ask("on")

    def power_off(self):
        ask("off")

    def power_shutdown(self):
        ask("shutdown")

    def set_boot_device(self, device):
        ask(device)


# Where it sends the datagram that wakes its own thread; the default is the loopback.
session.myself = address
chassis = Chassis({username: password}, port=0, address=address)
chassis.port = chassis.serversocket.getsockname()[1]
print(chassis.port, flush=True)
chassis.listen()
