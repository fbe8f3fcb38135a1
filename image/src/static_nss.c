/* Linked into the static cortenctl. Static glibc follows the host's nsswitch.conf and loads its modules, which are made
 * for another glibc and can crash the program. These services are built in. */

#include <nss.h>

__attribute__((constructor)) static void use_built_in_services(void) {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("passwd", "files");
}
