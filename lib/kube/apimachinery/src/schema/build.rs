//! Builds the table of a custom resource at run time, from the leaves up to the root.

use super::{FieldData, ListType, PatchStrategy, RawShape, Schemas, TypeData, TypeRef, Unset, beginning, builtin};
use serde_json::Value;

/// A shape in the table that is being built.
#[derive(Clone, Copy, Debug)]
pub struct ShapeId(RawShape);

impl ShapeId {
    /// Any JSON value, of which nothing is pruned.
    pub const ANY: Self = Self(RawShape::Any);
    /// A value without fields. Its type matters only to validation.
    pub const SCALAR: Self = Self(RawShape::String);

    /// Returns the built-in type ObjectMeta, which is decoded as strictly as in built-in kinds.
    pub fn object_meta() -> Self {
        let index = builtin().names.get("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta");
        index.map_or(Self::ANY, |index| Self(RawShape::Builtin(*index)))
    }
}

/// A field of a struct, or the elements of a list or map.
#[derive(Clone, Copy, Debug)]
pub struct FieldDefinition<'a> {
    pub name: &'a str,
    pub shape: ShapeId,
    pub atomic_map: bool,
    pub list_type: Option<ListType>,
    pub map_keys: &'a [Box<str>],
    pub default: Option<&'a Value>,
    pub unset: Unset,
}

impl<'a> FieldDefinition<'a> {
    /// Defines an optional field with the default merge semantics.
    pub fn new(name: &'a str, shape: ShapeId) -> Self {
        Self { name, shape, atomic_map: false, list_type: None, map_keys: &[], default: None, unset: Unset::Absent }
    }
}

/// A table of unstructured types under construction.
#[derive(Debug, Default)]
pub struct Builder(Schemas);

impl Builder {
    /// Adds a list of such elements.
    pub fn list(&mut self, element: FieldDefinition<'_>) -> ShapeId {
        ShapeId(RawShape::List(self.element(element)))
    }

    /// Adds a map with such values.
    pub fn map(&mut self, element: FieldDefinition<'_>) -> ShapeId {
        ShapeId(RawShape::Map(self.element(element)))
    }

    /// Adds a struct. Other fields have the shape `additional`, and are pruned without one.
    pub fn structure(&mut self, mut fields: Vec<FieldDefinition<'_>>, additional: Option<ShapeId>) -> ShapeId {
        fields.sort_by_key(|field| field.name);
        let first = self.0.fields.len() as u32;
        let count = fields.len() as u32;
        fields.into_iter().for_each(|field| self.field(field));
        let name = Box::default();
        let additional = additional.map(|shape| shape.0);
        self.0.types.push(TypeData { name, gvk: None, opaque: None, additional, atomic: false, first, count });
        ShapeId(RawShape::Type(self.0.types.len() as u32 - 1))
    }

    /// Adds the type of the whole object like [`Self::structure`], and completes the table.
    pub fn finish(mut self, fields: Vec<FieldDefinition<'_>>, additional: Option<ShapeId>) -> Root {
        self.structure(fields, additional);
        self.0.types.shrink_to_fit();
        self.0.fields.shrink_to_fit();
        self.0.beginnings.shrink_to_fit();
        Root(Schemas { unstructured: true, ..self.0 })
    }

    fn element(&mut self, element: FieldDefinition<'_>) -> u32 {
        self.0.shapes.push(element.shape.0);
        self.0.element_fields.push(self.0.fields.len() as u32);
        self.field(FieldDefinition { name: "", ..element });
        self.0.shapes.len() as u32 - 1
    }

    fn field(&mut self, field: FieldDefinition<'_>) {
        self.0.beginnings.push(beginning(field.name));
        self.0.fields.push(FieldData {
            name: field.name.into(),
            shape: field.shape.0,
            required: false,
            atomic_map: field.atomic_map,
            list_type: field.list_type,
            patch: PatchStrategy::default(),
            merge_key: None,
            map_keys: field.map_keys.into(),
            default: field.default.cloned().map(Box::new),
            unset: field.unset,
            go_type: None,
        });
    }
}

/// The type of a custom resource, with the table that it owns.
#[derive(Debug)]
pub struct Root(Schemas);

impl Root {
    pub fn ty(&self) -> TypeRef<'_> {
        TypeRef { schemas: &self.0, index: self.0.types.len() as u32 - 1 }
    }
}
