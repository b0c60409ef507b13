//! Describes how types are serialized, by reading their definitions with serde's own parser.
//!
//! Unlike sample values, the definitions cover every field and variant. Unlike derived schemas, they add no code to the
//! binaries. A type or a field with a handwritten serializer is described only by its name.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_derive_internals::{
    Ctxt, Derive,
    ast::{Container, Data, Field, Style, Variant},
    attr::TagType,
};
use syn::{DeriveInput, GenericArgument, Item, PathArguments, Type};

use crate::reference::contract::Contract;

/// An encoding, which determines the changes that are compatible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoding {
    /// JSON for scripts. Fields and variants may be added.
    JsonOutput,
    /// JSON that older and newer agents read. A new field needs a default, and a new variant needs `#[serde(other)]`.
    JsonMessage,
    /// postcard, which identifies fields and variants by position. Variants may be appended.
    Postcard,
}

/// The types that derive `Serialize`, each with its file.
#[derive(Default)]
pub(super) struct Types(Vec<(PathBuf, DeriveInput)>);

impl Types {
    pub(super) fn add_directory(&mut self, directory: &Path) {
        for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                self.add_directory(&path);
            } else if path.extension() == Some("rs".as_ref()) {
                self.add_file(&path, &fs::read_to_string(&path).unwrap());
            }
        }
    }

    pub(super) fn add_file(&mut self, path: &Path, source: &str) {
        if !source.contains("Serialize") {
            return;
        }
        for item in syn::parse_file(source).unwrap().items {
            let item: DeriveInput = match item {
                Item::Struct(item) => item.into(),
                Item::Enum(item) => item.into(),
                _ => continue,
            };
            let mut lists = item.attrs.iter().filter_map(|attribute| attribute.meta.require_list().ok());
            if lists.any(|list| list.tokens.to_string().contains("Serialize")) {
                self.0.push((path.to_owned(), item));
            }
        }
    }

    /// Adds the type `name` to `contract` as `subject`.
    pub(super) fn describe(&self, contract: &mut Contract, encoding: Encoding, subject: &str, name: &str) {
        let (file, item) = self.find(Path::new(""), name).unwrap_or_else(|| panic!("{name} does not derive Serialize"));
        Walker { types: self, contract, encoding }.definition(subject, file, item);
    }

    /// Returns the type called `name` that is nearest to `file` in the directory tree.
    fn find(&self, file: &Path, name: &str) -> Option<&(PathBuf, DeriveInput)> {
        let nearness = |other: &Path| other.iter().zip(file).take_while(|(a, b)| a == b).count();
        let mut found: Vec<_> = self.0.iter().filter(|(_, item)| item.ident == name).collect();
        found.sort_by_key(|(other, _)| nearness(other));
        if let [.., (a, _), (b, _)] = found[..] {
            assert!(nearness(a) < nearness(b), "{name} is ambiguous; rename it in {} or {}", a.display(), b.display());
        }
        found.pop()
    }
}

struct Walker<'a> {
    types: &'a Types,
    contract: &'a mut Contract,
    encoding: Encoding,
}

impl Walker<'_> {
    fn definition(&mut self, subject: &str, file: &Path, item: &DeriveInput) {
        let errors = Ctxt::new();
        let container = Container::from_ast(&errors, item, Derive::Serialize, &item.ident);
        errors.check().unwrap();
        let Container { attrs, data, .. } = container.unwrap();
        if attrs.deny_unknown_fields() {
            self.contract.restrict(subject, "no unknown fields");
        }
        match (attrs.type_into(), data) {
            (Some(proxy), _) => self.value(subject, file, proxy),
            (_, Data::Struct(style, fields)) => {
                let style = if attrs.transparent() { Style::Newtype } else { style };
                self.fields(subject, file, style, &fields, !attrs.default().is_none());
            }
            (_, Data::Enum(variants)) => self.variants(subject, file, attrs.tag(), &variants),
        }
    }

    fn variants(&mut self, subject: &str, file: &Path, tag: &TagType, variants: &[Variant<'_>]) {
        if self.encoding == Encoding::JsonMessage && !variants.iter().any(|variant| variant.attrs.other()) {
            self.contract.restrict(subject, format!("{} variants", variants.len()));
        }
        for (index, Variant { attrs, style, fields, .. }) in variants.iter().enumerate() {
            let name = attrs.name().serialize_name();
            let (tag, content) = match if attrs.untagged() { &TagType::None } else { tag } {
                TagType::External => (Some(String::new()), format!(".{name}")),
                TagType::Internal { tag } => (Some(format!(".{tag}")), format!("({name})")),
                TagType::Adjacent { tag, content } => (Some(format!(".{tag}")), format!("({name}).{content}")),
                TagType::None => (None, String::new()),
            };
            if self.encoding == Encoding::Postcard {
                self.contract.guarantee(subject, format!("#{index} {name}"));
            } else if let Some(tag) = tag {
                let is_key = tag.is_empty() && !fields.is_empty();
                let term = if is_key { format!("key {name}") } else { format!("\"{name}\"") };
                self.contract.guarantee(&format!("{subject}{tag}"), term);
            }
            self.fields(&format!("{subject}{content}"), file, *style, fields, false);
        }
    }

    fn fields(&mut self, subject: &str, file: &Path, style: Style, fields: &[Field<'_>], has_defaults: bool) {
        let fields: Vec<_> = fields.iter().filter(|field| !field.attrs.skip_serializing()).collect();
        let names: Vec<_> = fields.iter().map(|field| field.attrs.name().serialize_name().to_string()).collect();
        match (style, self.encoding) {
            (Style::Newtype, _) => return self.value(subject, file, fields[0].ty),
            (Style::Tuple, _) | (_, Encoding::Postcard) => {
                self.contract.guarantee(subject, format!("({})", names.join(", ")));
            }
            (Style::Struct, _) => self.contract.guarantee(subject, "object"),
            (Style::Unit, _) => {}
        }
        for (Field { attrs, ty, .. }, name) in fields.into_iter().zip(names) {
            if attrs.flatten() {
                self.value(subject, file, optional(ty).unwrap_or(ty));
                continue;
            }
            let field = format!("{subject}.{name}");
            let is_required = !has_defaults && attrs.default().is_none() && optional(ty).is_none();
            if self.encoding == Encoding::JsonMessage && is_required {
                self.contract.restrict(subject, format!("requires {name}"));
            }
            if attrs.skip_serializing_if().is_some() {
                self.contract.restrict(&field, "may be absent");
            }
            match attrs.serialize_with() {
                Some(function) => self.contract.guarantee(&field, split(&function.path).0),
                None => self.value(&field, file, ty),
            }
        }
    }

    fn value(&mut self, subject: &str, file: &Path, ty: &Type) {
        let (name, arguments) = match ty {
            Type::Reference(reference) => return self.value(subject, file, &reference.elem),
            Type::Slice(slice) => ("Vec".to_owned(), vec![&*slice.elem]),
            Type::Array(array) => ("array".to_owned(), vec![&*array.elem]),
            Type::Tuple(tuple) => (format!("tuple of {}", tuple.elems.len()), tuple.elems.iter().collect()),
            Type::Path(path) => split(&path.path),
            _ => panic!("{subject} has an unsupported kind of type"),
        };
        if let Some((file, item)) = self.types.find(file, &name) {
            return self.definition(subject, file, item);
        }
        let is_output = self.encoding == Encoding::JsonOutput;
        match (name.as_str(), &arguments[..]) {
            ("Box" | "Arc", [inner]) => self.value(subject, file, inner),
            ("Option", [inner]) => {
                self.contract.restrict(subject, "may be null");
                if !is_output {
                    self.contract.guarantee(subject, "accepts null");
                }
                self.value(subject, file, inner);
            }
            ("Vec" | "BTreeSet", [item]) => {
                self.contract.guarantee(subject, "list");
                self.value(&format!("{subject}[]"), file, item);
            }
            ("str", _) => self.contract.guarantee(subject, "String"),
            ("u8" | "u16" | "u32" | "u64" | "usize", _) if is_output => self.contract.guarantee(subject, "integer"),
            _ => {
                self.contract.guarantee(subject, &name);
                for (index, argument) in arguments.iter().enumerate() {
                    self.value(&format!("{subject}<{index}>"), file, argument);
                }
            }
        }
    }
}

/// Returns the last segment of `path`, and its type arguments.
fn split(path: &syn::Path) -> (String, Vec<&Type>) {
    let last = path.segments.last().unwrap();
    let PathArguments::AngleBracketed(list) = &last.arguments else { return (last.ident.to_string(), Vec::new()) };
    let types = list.args.iter().filter_map(|one| if let GenericArgument::Type(ty) = one { Some(ty) } else { None });
    (last.ident.to_string(), types.collect())
}

/// Returns `T` if `ty` is `Option<T>`.
fn optional(ty: &Type) -> Option<&Type> {
    let Type::Path(path) = ty else { return None };
    let (name, arguments) = split(&path.path);
    (name == "Option").then(|| arguments[0])
}
