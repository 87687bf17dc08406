//! Derives the fields of a start form from a flow's JSON Schema, and converts their input to JSON.
//! The node validates the values.

use quorate_rpc::api::RegisteredFlow;
use quorate_rpc::wire;
use serde_json::Value;

use super::{Choice, name_choices};

/// The maximum number of values that a form may send for one field.
const MAX_VALUES: usize = super::MAX_PICKER_PARTIES;

/// How the text of a field, or of each item of a list, becomes a JSON value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Text,
    Number,
    Boolean,
    Json,
    /// The schema gives no type. Input that is not JSON is taken as a string.
    Unknown,
}

pub(super) struct Field {
    /// The name of the argument, or `None` if the field holds all arguments.
    pub(super) argument: Option<String>,
    /// The name of the form control.
    pub(super) name: String,
    pub(super) label: String,
    pub(super) help: String,
    pub(super) placeholder: String,
    pub(super) is_required: bool,
    pub(super) is_list: bool,
    /// The options, or none if the user types the value.
    pub(super) choices: Vec<Choice>,
    /// The submitted text. A list has one item per line.
    pub(super) input: String,
    pub(super) error: Option<String>,
    kind: Kind,
}

/// Returns the fields of a flow with the values in `form`. Required fields come first.
pub(super) fn fields(
    flow: &RegisteredFlow,
    parties: &[String],
    form: &[(String, String)],
) -> Vec<Field> {
    let schema = flow.schema.as_ref().unwrap_or(&Value::Null);
    let properties = Vec::from_iter(schema["properties"].as_object().into_iter().flatten());
    let has_variants = ["oneOf", "anyOf", "allOf"].iter().any(|it| schema.get(it).is_some());
    if has_variants || (properties.is_empty() && schema["additionalProperties"] != false) {
        return vec![Field::new(None, &serde_json::json!({ "type": "object" }), None, form)];
    }
    let required = strings(&schema["required"]);
    let mut fields = Vec::from_iter(properties.into_iter().map(|(name, property)| {
        let parties = flow.parties.contains(name).then_some(parties);
        Field {
            is_required: required.contains(name),
            ..Field::new(Some(name), property, parties, form)
        }
    }));
    // Unlike `properties`, `required` keeps the order of declaration.
    fields.sort_by_key(|field| {
        let position = required.iter().position(|it| field.argument.as_ref() == Some(it));
        position.unwrap_or(usize::MAX)
    });
    fields
}

impl Field {
    /// `parties` is present if the field takes legal names.
    fn new(
        argument: Option<&str>,
        property: &Value,
        parties: Option<&[String]>,
        form: &[(String, String)],
    ) -> Self {
        let schema = match property["anyOf"].as_array().map(Vec::as_slice) {
            Some([inner, null]) if null["type"] == "null" => inner,
            _ => property,
        };
        let is_list = has_type(schema, "array")
            && (parties.is_some() || matches!(kind(&schema["items"]), Kind::Text | Kind::Number));
        let item = if is_list { &schema["items"] } else { schema };
        let (kind, options) = match (parties, kind(item)) {
            (Some(parties), _) => (Kind::Text, parties.to_vec()),
            (None, Kind::Boolean) => (Kind::Boolean, vec!["true".into(), "false".into()]),
            (None, kind) => (kind, variants(item)),
        };
        let name = argument.map_or("arguments".to_owned(), |it| format!("arguments.{it}"));
        let values = form.iter().filter(|(key, _)| *key == name).take(MAX_VALUES);
        let values = Vec::from_iter(values.map(|(_, value)| value.as_str()));
        let example = match parties {
            Some(_) => Some("O=Bank, L=London, C=GB"),
            None => item["examples"][0].as_str(),
        };
        let hint = match kind {
            Kind::Json => "Enter JSON.",
            Kind::Unknown => "Enter text or JSON.",
            _ if is_list && options.is_empty() => "Enter one per line.",
            _ if is_list => "Hold Ctrl or Command to select several, or to deselect.",
            _ => "",
        };
        Self {
            argument: argument.map(str::to_owned),
            label: label(argument.unwrap_or("arguments")),
            help: format!("{} {hint}", description(property)),
            placeholder: example.map(|it| format!("For example {it}")).unwrap_or_default(),
            is_required: false,
            is_list,
            choices: name_choices(&options, &values),
            input: values.join("\n"),
            error: None,
            name,
            kind,
        }
    }

    pub(super) fn is_multiline(&self) -> bool {
        self.is_list || self.kind == Kind::Json
    }

    pub(super) fn is_number(&self) -> bool {
        self.kind == Kind::Number
    }

    /// Sets `error` if the node's message about invalid arguments starts with this field's path.
    pub(super) fn mark_if_named(&mut self, message: &str) {
        let reason = message.split_once(": ").zip(self.argument.as_ref());
        let rest = reason.and_then(|((_, reason), name)| reason.strip_prefix(name));
        if rest.is_some_and(|rest| rest.starts_with([':', '[', '.'])) {
            self.error = Some("This value is invalid.".to_owned());
        }
    }

    /// Returns the submitted value, or `None` if it is omitted. Invalid input sets `error`.
    pub(super) fn parse(&mut self) -> Option<Value> {
        let parse = |text: &str| {
            let is_json = match self.kind {
                Kind::Text => false,
                Kind::Unknown => serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok(),
                Kind::Number | Kind::Boolean | Kind::Json => true,
            };
            if !is_json {
                return Ok(Value::from(text));
            }
            wire::check_json_values("Invalid value", text.as_bytes())
                .map_err(|it| it.to_string())?;
            match self.kind {
                Kind::Number => serde_json::from_str(text)
                    .map(Value::Number)
                    .map_err(|_| "Enter a number, such as 12.".to_owned()),
                _ => serde_json::from_str(text)
                    .map_err(|error| format!("This is not valid JSON: {error}.")),
            }
        };
        let text = self.input.trim();
        if text.is_empty() && !(self.is_list && self.is_required) {
            self.error = self.is_required.then(|| "Enter a value.".to_owned());
            return None;
        }
        let items = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let value: Result<Value, String> = match self.is_list {
            true => items.map(parse).collect(),
            false => parse(text),
        };
        self.error = value.as_ref().err().cloned();
        value.ok()
    }
}

/// Returns the first paragraph of a schema's description, without Markdown's code quotes.
pub(super) fn description(schema: &Value) -> String {
    let text = schema["description"].as_str().unwrap_or_default();
    let paragraph = text.split("\n\n").next().unwrap_or_default();
    paragraph.replace("[`", "").replace("`]", "").replace('`', "")
}

fn strings(list: &Value) -> Vec<String> {
    let items = list.as_array().into_iter().flatten();
    items.filter_map(Value::as_str).map(str::to_owned).collect()
}

fn has_type(schema: &Value, name: &str) -> bool {
    schema["type"] == name || strings(&schema["type"]).iter().any(|it| it == name)
}

/// Returns the values of an enum whose variants are all strings.
fn variants(schema: &Value) -> Vec<String> {
    match schema["oneOf"].as_array() {
        Some(all) if all.iter().all(|it| it["type"] == "string") => {
            all.iter().flat_map(variants).collect()
        }
        _ => match schema["const"].as_str() {
            Some(only) => vec![only.to_owned()],
            None => strings(&schema["enum"]),
        },
    }
}

fn kind(schema: &Value) -> Kind {
    // A string is preferred to a number, because a decimal amount must not pass through a float.
    if has_type(schema, "string") || !variants(schema).is_empty() {
        Kind::Text
    } else if has_type(schema, "integer") || has_type(schema, "number") {
        Kind::Number
    } else if has_type(schema, "boolean") {
        Kind::Boolean
    } else if ["type", "oneOf", "anyOf", "$ref"].iter().any(|it| schema.get(it).is_some()) {
        Kind::Json
    } else {
        Kind::Unknown
    }
}

/// Converts `timeoutSeconds` or `timeout_seconds` to `Timeout seconds`.
fn label(name: &str) -> String {
    let mut label = String::new();
    for character in name.chars() {
        match character {
            _ if label.is_empty() => label.extend(character.to_uppercase()),
            '_' => label.push(' '),
            'A'..='Z' => label.extend([' ', character.to_ascii_lowercase()]),
            _ => label.push(character),
        }
    }
    label
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn input_is_converted_by_type() {
        let list = |item| json!({ "type": "array", "items": { "type": item } });
        let choice = json!({ "oneOf": [{ "type": "string", "const": "1" }] });
        for (schema, input, expected) in [
            (json!({ "type": ["number", "string"] }), "0.10", Some(json!("0.10"))),
            (json!({ "type": ["integer", "null"] }), " 7 ", Some(json!(7))),
            (json!({ "type": "integer" }), "[]", None),
            (json!({ "type": "boolean" }), "false", Some(json!(false))),
            (json!({ "anyOf": [choice, { "type": "null" }] }), "1", Some(json!("1"))),
            (list("string"), "a\r\n\r\n2", Some(json!(["a", "2"]))),
            (list("object"), "[{}]", Some(json!([{}]))),
            (json!({ "type": "object" }), "{", None),
            (json!({ "type": "object" }), r#"{"amount": 1.000000000000000001}"#, None),
            (json!({}), "GBP", Some(json!("GBP"))),
            (json!(true), "[1]", Some(json!([1]))),
        ] {
            let form = [("arguments.a".to_owned(), input.to_owned())];
            let mut field = Field::new(Some("a"), &schema, None, &form);
            assert_eq!(field.parse(), expected, "{schema}");
            assert_eq!(field.error.is_some(), expected.is_none(), "{schema}");
        }
    }
}
