//! Parses the arguments of a flow, and describes them to clients: their JSON Schema, and which are legal names.
//!
//! No annotation is needed. Each field is probed with sample values, and counts as a legal name
//! if deserialisation fails with the parse error of [`X500Name`].

use quorate_identity::X500Name;
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde::de::{DeserializeOwned, Deserializer, Error as _, Visitor, value};
use serde::forward_to_deserialize_any;
use serde_json::{Map, Value, json};

/// A string that is not a valid X.500 name.
const INVALID_NAME: &str = "?";

/// Parses the arguments of a flow. An error starts with the field that is invalid.
pub(crate) fn parse<F: DeserializeOwned>(arguments: &str) -> Result<F, serde_json::Error> {
    // Tracking the path costs time, so only a failure repeats the parsing with it.
    serde_json::from_str(arguments).map_err(|error| {
        let mut deserializer = serde_json::Deserializer::from_str(arguments);
        match serde_path_to_error::deserialize::<_, F>(&mut deserializer) {
            Err(located) if located.path().iter().len() > 0 => serde_json::Error::custom(located),
            _ => error,
        }
    })
}

/// Returns the names of the fields of `F` whose type is a legal name or a list of legal names.
pub(crate) fn legal_name_fields<F: DeserializeOwned>() -> Vec<&'static str> {
    let Err(name_error) = INVALID_NAME.parse::<X500Name>() else {
        return Vec::new();
    };
    let name_error = name_error.to_string();
    // A tuple that starts with a name fails in another way, before it reaches the end of this list.
    let list = [["O=Sample, L=Osaka, C=JP"; 16].as_slice(), &[INVALID_NAME]].concat();
    let is_name = |field: &&str| {
        [json!(INVALID_NAME), json!(list)].into_iter().any(|value| {
            serde_json::from_value::<F>(json!({ (*field): value }))
                .is_err_and(|error| error.to_string() == name_error)
        })
    };
    field_names::<F>().iter().copied().filter(is_name).collect()
}

/// Returns the schema that `F` declares. Only recursive types remain as references.
pub(crate) fn declared_schema<F: JsonSchema>() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|it| it.inline_subschemas = true);
    settings.into_generator().into_root_schema_for::<F>().into()
}

/// Returns a schema with the fields of `F`. A field has a type if it accepts the sample of exactly
/// one JSON type. Probing cannot show which fields are required.
pub(crate) fn inferred_schema<F: DeserializeOwned>() -> Value {
    let samples = [
        ("boolean", json!(true)),
        ("number", json!(1)),
        ("string", json!("O=Sample, L=Osaka, C=JP")),
        ("string", json!("1")),
        ("array", json!([])),
    ];
    let mut properties = Map::new();
    for &field in field_names::<F>() {
        let accepted = samples.iter().filter(|(_, sample)| {
            let error = serde_json::from_value::<F>(json!({ field: sample })).err();
            error.is_none_or(|error| error.to_string().starts_with("missing field"))
        });
        let mut types: Vec<_> = accepted.map(|(name, _)| *name).collect();
        types.dedup();
        let schema = match types[..] {
            [only] => json!({ "type": only }),
            _ => json!({}),
        };
        properties.insert(field.to_owned(), schema);
    }
    json!({ "type": "object", "properties": properties })
}

fn field_names<F: DeserializeOwned>() -> &'static [&'static str] {
    let mut fields: &[&str] = &[];
    // Deserialisation fails, but captures the field names first.
    let _ = F::deserialize(FieldNames(&mut fields));
    fields
}

/// A deserialiser that captures the field names of a struct and then fails.
struct FieldNames<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for FieldNames<'_> {
    type Error = value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(value::Error::custom("this deserialiser only captures field names"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = fields;
        self.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
        option unit unit_struct newtype_struct seq tuple tuple_struct map enum identifier
        ignored_any
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase", deny_unknown_fields)]
    #[allow(dead_code, reason = "only the field types are used")]
    struct Invite {
        text: String,
        host_name: X500Name,
        #[serde(default)]
        notary: Option<X500Name>,
        guests: Vec<X500Name>,
        seats: u32,
        places: Vec<String>,
        account: (X500Name, String),
    }

    #[derive(Deserialize)]
    #[allow(dead_code, reason = "only the type is used")]
    struct NoArguments;

    #[test]
    fn simple_types_are_inferred() {
        let schema = inferred_schema::<Invite>();
        let types = ["text", "hostName", "guests", "seats"]
            .map(|field| schema["properties"][field]["type"].clone());
        assert_eq!(types, ["string", "string", "array", "number"]);
    }

    #[test]
    fn legal_name_fields_are_detected_by_type() {
        assert_eq!(legal_name_fields::<Invite>(), ["hostName", "notary", "guests"]);
        assert!(legal_name_fields::<NoArguments>().is_empty());
    }
}
