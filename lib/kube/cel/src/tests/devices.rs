//! Selectors of devices.

use serde_json::json;

use crate::{Value, device};

fn gpu() -> Value<'static> {
    let attributes = json!({
        "model": {"string": "a100"}, "numa": {"int": 1}, "ecc": {"bool": true},
        "gpu.example.com/version": {"version": "1.2.3"}, "other.example.com/model": {"string": "b"},
    });
    device::device("gpu.example.com", &attributes, &json!({"memory": {"value": "40Gi"}}), false).unwrap()
}

#[test]
fn devices_are_selected() {
    let cases: [(&str, Result<bool, &str>); 12] = [
        ("device.driver == 'gpu.example.com'", Ok(true)),
        ("device.attributes['gpu.example.com'].model == 'a100'", Ok(true)),
        ("device.attributes['other.example.com'].model == 'b'", Ok(true)),
        ("device.attributes['gpu.example.com'].numa > 1", Ok(false)),
        ("device.attributes['gpu.example.com'].ecc", Ok(true)),
        ("device.attributes['gpu.example.com'].version.isGreaterThan(semver('1.0.0'))", Ok(true)),
        ("device.capacity['gpu.example.com'].memory.compareTo(quantity('32Gi')) >= 0", Ok(true)),
        ("'other.example.com' in device.attributes && !('third.example.com' in device.attributes)", Ok(true)),
        ("cel.bind(gpu, device.attributes['gpu.example.com'], gpu.numa == 1 && gpu.?none.orValue(true))", Ok(true)),
        ("has(device.attributes['third.example.com'].x)", Ok(false)),
        ("device.attributes['third.example.com'].x == 1", Err("no such key: x")),
        ("device.attributes['gpu.example.com'].model", Err("expression returned string, expected bool")),
    ];
    for (text, expected) in cases {
        let selector = device::Selector::compile(text).unwrap();
        let result = selector.matches(&gpu()).map_err(|error| error.to_string());
        assert_eq!(result, expected.map_err(str::to_owned), "{text}");
    }
}

#[test]
fn invalid_selectors_are_rejected() {
    let list = format!("[{}]", (0..120).map(|n| n.to_string()).collect::<Vec<_>>().join(","));
    let cases = [
        ("device.driver".to_owned(), "must evaluate to bool or the unknown type, not string"),
        (
            "device.name == 'a'".to_owned(),
            "compilation failed: ERROR: <input>:1:7: undefined field 'name'\n | device.name == 'a'\n | ......^",
        ),
        (
            "device.driver == 1".to_owned(),
            "compilation failed: ERROR: <input>:1:15: found no matching overload for '_==_' applied to \
             '(string, int)'\n | device.driver == 1\n | ..............^",
        ),
        (format!("{list}.all(a, {list}.all(b, {list}.all(c, a + b + c > -1)))"), "too complex, exceeds cost limit"),
    ];
    for (text, expected) in cases {
        assert_eq!(device::Selector::compile(&text).unwrap_err().to_string(), expected, "{text}");
    }
}
