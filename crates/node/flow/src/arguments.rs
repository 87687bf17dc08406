//! Which arguments of a flow are legal names, so that people may be spared to type them in full.
//!
//! The types of the flow's fields say it, and nobody has to write it down once more: a field that is a legal name refuses
//! what is none, in the words of [`X500Name`].

use quorate_identity::X500Name;
use serde::de::{DeserializeOwned, Deserializer, Error as _, Visitor, value};
use serde::forward_to_deserialize_any;
use serde_json::json;

/// No legal name.
const NO_NAME: &str = "?";

/// The fields of `F` that are legal names, or lists of them.
pub(crate) fn legal_names<F: DeserializeOwned>() -> Vec<&'static str> {
    let Err(refusal) = NO_NAME.parse::<X500Name>() else {
        return Vec::new();
    };
    let refusal = refusal.to_string();
    let mut fields: &[&str] = &[];
    // No flow comes of it, but the names of its fields are told.
    let _ = F::deserialize(FieldNames(&mut fields));
    let is_name = |field: &&str| {
        [json!(NO_NAME), json!([NO_NAME])].into_iter().any(|value| {
            serde_json::from_value::<F>(json!({ (*field): value }))
                .is_err_and(|error| error.to_string() == refusal)
        })
    };
    fields.iter().copied().filter(is_name).collect()
}

/// Learns the names of a struct's fields, and has no values for them.
struct FieldNames<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for FieldNames<'_> {
    type Error = value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(value::Error::custom("there are no values"))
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
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase", deny_unknown_fields)]
    #[allow(dead_code, reason = "only its types matter")]
    struct Invite {
        text: String,
        host_name: X500Name,
        #[serde(default)]
        notary: Option<X500Name>,
        guests: Vec<X500Name>,
        seats: u32,
        places: Vec<String>,
    }

    #[derive(Deserialize)]
    #[allow(dead_code, reason = "only its type matters")]
    struct Nothing;

    #[test]
    fn types_say_which_arguments_are_legal_names() {
        assert_eq!(legal_names::<Invite>(), ["hostName", "notary", "guests"]);
        assert!(legal_names::<Nothing>().is_empty());
    }
}
