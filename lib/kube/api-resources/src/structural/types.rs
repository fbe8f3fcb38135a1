//! Translates a schema to the kind of table that describes the built-in kinds.

use std::collections::HashMap;

use apimachinery::schema::{Builder, FieldDefinition, Root, ShapeId, Unset};

use super::node::{Node, RESOURCE_FIELDS, Type};

pub fn build(root: &Node) -> Root {
    let mut table = Table::default();
    // An object always has metadata, so nobody owns the field as such.
    let fields = table.fields(root, Some(Unset::Empty));
    let additional = table.additional(root, root.preserve_unknown_fields);
    table.builder.finish(fields, additional)
}

#[derive(Default)]
struct Table {
    builder: Builder,
    /// Shapes by their node and by whether they preserve unknown fields.
    known: HashMap<(*const Node, bool), ShapeId>,
}

impl Table {
    /// The items of a list that preserves unknown fields inherit that, which `preserve` tells.
    fn field<'a>(&mut self, name: &'a str, node: &'a Node, preserve: bool) -> FieldDefinition<'a> {
        let preserve = preserve || node.preserve_unknown_fields;
        let key = (std::ptr::from_ref(node), preserve);
        let shape = self.known.get(&key).copied().unwrap_or_else(|| self.shape(node, preserve));
        self.known.insert(key, shape);
        FieldDefinition {
            atomic_map: node.atomic_map,
            list_type: node.list_type,
            map_keys: &node.map_keys,
            // The table needs defaults only for the keys of lists.
            default: node.default.as_deref().filter(|value| !value.is_object() && !value.is_array()),
            ..FieldDefinition::new(name, shape)
        }
    }

    fn shape(&mut self, node: &Node, preserve: bool) -> ShapeId {
        if let Some(items) = &node.items {
            let element = self.field("", items, preserve);
            return self.builder.list(element);
        }
        if node.properties.is_empty() && !node.embedded_resource {
            if let Some(values) = &node.additional {
                let element = self.field("", values, false);
                return self.builder.map(element);
            }
            if preserve {
                return ShapeId::ANY;
            }
            if node.ty != Type::Object {
                return ShapeId::SCALAR;
            }
        }
        let fields = self.fields(node, node.embedded_resource.then_some(Unset::Absent));
        let additional = self.additional(node, preserve);
        self.builder.structure(fields, additional)
    }

    /// Returns the fields of an object, which is a resource if it has `metadata`.
    fn fields<'a>(&mut self, node: &'a Node, metadata: Option<Unset>) -> Vec<FieldDefinition<'a>> {
        let own = node.properties.iter().filter(|(name, _)| metadata.is_none() || !RESOURCE_FIELDS.contains(&&**name));
        let mut fields: Vec<_> = own.map(|(name, child)| self.field(name, child, false)).collect();
        if let Some(unset) = metadata {
            fields.extend(["apiVersion", "kind"].map(|name| FieldDefinition::new(name, ShapeId::SCALAR)));
            fields.push(FieldDefinition { unset, ..FieldDefinition::new("metadata", ShapeId::object_meta()) });
        }
        fields
    }

    fn additional(&mut self, node: &Node, preserve: bool) -> Option<ShapeId> {
        let declared = node.additional.as_deref().map(|values| self.field("", values, false).shape);
        declared.or(preserve.then_some(ShapeId::ANY))
    }
}
