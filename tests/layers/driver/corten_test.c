// A driver that takes the SMBus controller of QEMU's Q35 if it finds its firmware, and never touches the hardware.
// Kernel modules have to be in C.

#include <linux/firmware.h>
#include <linux/module.h>
#include <linux/pci.h>

static const struct pci_device_id ids[] = { { PCI_DEVICE(0x8086, 0x2930) }, {} };
MODULE_DEVICE_TABLE(pci, ids);

static int probe(struct pci_dev *device, const struct pci_device_id *id)
{
	const struct firmware *firmware;
	int error = request_firmware(&firmware, "corten/test.bin", &device->dev);

	if (error)
		return error;
	dev_info(&device->dev, "bound with %zu bytes of firmware\n", firmware->size);
	release_firmware(firmware);
	return 0;
}

static struct pci_driver smbus = { .name = "corten_test", .id_table = ids, .probe = probe };
module_pci_driver(smbus);

MODULE_DESCRIPTION("Test of Corten's driver layers");
MODULE_LICENSE("Apache-2.0");
