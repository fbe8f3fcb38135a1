# Becomes the emulator named in $0, for a machine that is off. peers.rs sets the variables and an empty directory.
set -eu
export PYTHONPATH="$PEERS/python"
case $0 in
sushy)
    echo "$PEM" >pem
    python3 -c 'import bcrypt; print("admin:" + bcrypt.hashpw(b"password", bcrypt.gensalt(4)).decode())' >users
    cat >config <<END
SUSHY_EMULATOR_STATE_DIR = "$PWD"
SUSHY_EMULATOR_AUTH_FILE = "$PWD/users"
SUSHY_EMULATOR_FAKE_SYSTEMS = [{"uuid": "$UUID", "name": "one", "power_state": "Off", "nics": [{"mac": "$MAC"}]}]
END
    exec python3 -m sushy_tools.emulator.main --fake --config "$PWD/config" -i "$HOST" -p "$PORT" \
        --ssl-certificate pem --ssl-key pem
    ;;
pyghmi)
    # Its own fakebmc would listen on every address.
    exec python3 - <<END
import uuid
from pyghmi.ipmi.bmc import Bmc
from pyghmi.ipmi.private import session

class Machine(Bmc):
    power = "off"
    def get_system_guid(self): return uuid.UUID("$UUID")
    def get_power_state(self): return self.power
    def power_on(self): self.power = "on"
    def power_off(self): self.power = "off"
    power_shutdown = power_off
    def set_boot_device(self, device): print(device, file=orders)
    def set_system_boot_options(self, request, session):
        print(bytes(request["data"]).hex(" "), file=orders)
        super().set_system_boot_options(request, session)

orders = open("orders", "w", buffering=1)
session.myself = "$HOST"
Machine({"admin": "password"}, port=$PORT, address="$HOST").listen()
END
    ;;
ipmi_sim)
    guid=$(echo "$UUID" | tr -d -)
    : >orders
    cat >chassis <<'END'
if [ "$1" = set ]; then echo "$2 $3" >>orders; else echo "power:$(tail -1 orders | grep -c 'power 1')"; fi
END
    cat >lan.conf <<END
name "test"
set_working_mc 0x20
startlan 1
  addr $HOST $PORT
  priv_limit admin
  guid $guid
endlan
chassis_control "sh chassis"
user 2 true "admin" "password" operator 10
END
    cat >commands <<END
mc_setbmc 0x20
mc_add 0x20 0 no-device-sdrs 1 1 1 0x80 0 0
mc_set_guid 0x20 $guid
mc_enable 0x20
END
    # It may be built for a newer Debian than the host's.
    libraries="$PEERS/usr/lib/$(uname -m)-linux-gnu"
    exec "$libraries"/ld-linux-* --library-path "$libraries" "$PEERS/usr/bin/ipmi_sim" -c lan.conf -f commands -s . -n
    ;;
esac
