//! Generates the reference of the machine API from `machine.proto` and the table of access rules.

use generated_docs::Page;
use prost_reflect::{DescriptorPool, FieldDescriptor, FileDescriptor, Kind, MethodDescriptor};

use super::table::{Callers, RULES, Stage};

const INTRODUCTION: &str = "\
Every machine serves the gRPC service `corten.machine.v1.MachineService` on TCP port 50000, over mutual TLS.
[`cortenctl`](cortenctl.md) is its command-line client. To generate a client of your own, compile
`lib/machine/machine-api/proto/machine.proto` from Corten's source.

The organization in the client's certificate is its [role](../security/access-control.md). Each method lists the roles
that may call it, and the states in which a machine accepts it:

- **locked**: the encrypted disk is not open yet, or the mirrored system disk has no current member.
- **maintenance**: the machine has no configuration.
- **joining**: the machine has a configuration, but has not joined its cluster.
- **running**: the machine is a member of its cluster.

A machine that is locked or in maintenance mode cannot authenticate anyone, so the methods that it accepts in those
states are open to all clients.";

fn page() -> Page {
    let mut page = Page::new("machine-api", "Machine API", "lib/machine/machine-api/proto/machine.proto");
    page.paragraph(INTRODUCTION);
    let pool = DescriptorPool::decode(machine_api::COMMENTED_DESCRIPTORS).unwrap();
    let file = pool.get_file_by_name("machine.proto").unwrap();

    page.heading(2, "Methods");
    for service in file.services() {
        for method in service.methods() {
            describe_method(&mut page, &file, &method);
        }
    }
    page.heading(2, "Messages");
    for message in pool.all_messages().filter(|message| !message.is_map_entry()) {
        page.heading(3, message.name());
        page.paragraph(&comment(&file, message.path()));
        if message.fields().len() == 0 {
            page.paragraph("This message has no fields.");
        }
        let row = |field: FieldDescriptor| {
            let name = format!("`{}`", field.name());
            [name, field.number().to_string(), field_type(&field), comment(&file, field.path())]
        };
        page.table(["Field", "Number", "Type", "Description"], message.fields().map(row));
    }
    page.heading(2, "Enumerations");
    for enumeration in pool.all_enums() {
        page.heading(3, enumeration.name());
        page.paragraph(&comment(&file, enumeration.path()));
        let rows = enumeration
            .values()
            .map(|value| [format!("`{}`", value.name()), value.number().to_string(), comment(&file, value.path())]);
        page.table(["Value", "Number", "Description"], rows);
    }
    page
}

fn describe_method(page: &mut Page, file: &FileDescriptor, method: &MethodDescriptor) {
    let rule = RULES.iter().find(|rule| rule.rpc == method.name()).unwrap();
    let roles = match rule.who {
        Callers::Anyone => "any client".to_owned(),
        Callers::Groups(groups) => format!("`{}`", groups.join("`, `")),
    };
    let states = rule.when.iter().map(|stage| match stage {
        Stage::Locked => "locked",
        Stage::Maintenance => "maintenance",
        Stage::Joining => "joining",
        Stage::Running => "running",
    });
    let message =
        |name: &str, is_stream: bool| format!("{}{}", if is_stream { "a stream of " } else { "" }, link(name));
    // The suffix keeps the anchor apart from that of a message with the same name.
    page.heading(3, &format!("{} method", method.name()));
    page.paragraph(&comment(file, method.path()));
    page.paragraph(&format!(
        "- Request: {}\n- Response: {}\n- Roles: {roles}\n- States: {}",
        message(method.input().name(), method.is_client_streaming()),
        message(method.output().name(), method.is_server_streaming()),
        Vec::from_iter(states).join(", "),
    ));
}

fn field_type(field: &FieldDescriptor) -> String {
    let name = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let [key, value] = [entry.map_entry_key_field(), entry.map_entry_value_field()];
            return format!("map from {} to {}", field_type(&key), field_type(&value));
        }
        Kind::Message(message) => link(message.name()),
        Kind::Enum(enumeration) => link(enumeration.name()),
        scalar => format!("{scalar:?}"),
    };
    if field.is_list() {
        format!("repeated {name}")
    } else if field.field_descriptor_proto().proto3_optional() {
        format!("optional {name}")
    } else if let Some(oneof) = field.containing_oneof() {
        format!("{name}, one of `{}`", oneof.name())
    } else {
        name
    }
}

fn link(name: &str) -> String {
    format!("[{name}](#{})", name.to_lowercase())
}

/// Returns the comment above the declaration at `path`, or an empty string.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut locations = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let text = locations.find(|location| location.path == path).map_or("", |location| location.leading_comments());
    Vec::from_iter(text.lines().map(str::trim)).join("\n")
}

#[test]
fn the_reference_is_current() {
    page().assert_current();
}

#[test]
#[ignore = "rewrites docs/reference/machine-api.md"]
fn bless_reference() {
    page().write().unwrap();
}
