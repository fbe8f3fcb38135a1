//! Reads the selectors of network cards.

use crate::config::network::Selector;
use crate::reader::Field;
use crate::values::Invalid;

pub(super) fn read(field: &Field<'_>) -> Option<Selector> {
    let map = field.map();
    let selector = Selector {
        hardware_address: map.optional("hardwareAddr").and_then(|f| f.parse(hardware_address)),
        driver: map.optional("driver").and_then(|f| f.text()).map(str::to_owned),
        bus_path: map.optional("busPath").and_then(|f| f.parse(bus_path)),
    };
    map.finish();
    if field.json().as_object().is_some_and(|fields| fields.values().all(|value| value.is_null())) {
        field.reject("needs hardwareAddr, driver or busPath");
    }
    (selector != Selector::default()).then_some(selector)
}

fn hardware_address(text: &str) -> Result<String, Invalid> {
    let is_complete = text.split(':').map(str::len).eq([2; 6]);
    if text.bytes().all(|b| b.is_ascii_hexdigit() || b == b':' || b == b'*') && (is_complete || text.contains('*')) {
        return Ok(text.to_ascii_lowercase());
    }
    Err("is not a MAC address (52:54:00:12:34:56) or a pattern for one (52:54:*)".into())
}

fn bus_path(text: &str) -> Result<String, Invalid> {
    // lspci omits the domain, so an address copied from there would match nothing.
    if matches!(text.as_bytes(), [_, _, b':', _, _, b'.', _]) && !text.starts_with('*') {
        return Err(format!("lacks the PCI domain (did you mean 0000:{text}?)").into());
    }
    Ok(text.to_ascii_lowercase())
}
