//! `docs/cluster.schema.json`, the JSON Schema of the config for editors, from the config's reference.
//!
//! It must accept every valid config. Values that the reference describes in words, and relations
//! between keys, are left to `flip check`.

use std::fs;

use flip_core::config::reference::sections;
use flip_core::config::reference::{DefaultValue, Key, Values, keys_at};
use jsonc_parser::{CollectOptions, ParseOptions, parse_to_ast};
use serde_json::{Map, Value, json};

use super::{WRITE_COMMAND, assert_current, in_repository, read};

const IP_ITEM: &[&str] = &["items", "ip-items", "addresses"];

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/definitions/{name}")})
}

fn array_of(name: &str) -> Value {
    json!({"type": "array", "items": reference(name)})
}

/// Returns the schema of a value that has keys of its own. The reference does not know the nesting.
fn nested(section: &str, key: &str) -> Option<Value> {
    Some(match (section, key) {
        ("cluster-wide", "servers") => {
            json!({"type": "object", "additionalProperties": reference("servers")})
        }
        ("cluster", "system" | "systems") => {
            // A system without `alive` has the handlers of its name.
            let by_handler = json!({
                "allOf": [reference("systems")],
                "if": {"required": ["alive"], "properties": {"alive": {"const": "ip_up"}}},
                "then": reference("ip-system"),
            });
            let by_name =
                json!({"allOf": [by_handler], "if": {"required": ["alive"]}, "else": reference("ip-system")});
            json!({"type": "object", "properties": {"ip": by_name}, "additionalProperties": by_handler})
        }
        ("cluster-wide" | "bootstrap", "cluster")
        | ("local", "witness" | "admin" | "federation")
        | ("settings" | "ip-items", "announce") => json!({"allOf": [reference(key)]}),
        ("admin", "tls") => json!({"allOf": [reference("admin.tls")]}),
        ("servers" | "cluster", "config") => json!({"type": "object", "allOf": [reference("settings")]}),
        ("systems", "config") => json!({"type": "object"}),
        ("systems", "data") => array_of("items"),
        ("systems", "pool") => json!({
            "if": {"required": ["script"]},
            "then": reference("pool.script"),
            "else": reference("pool"),
        }),
        ("systems" | "items", "checks") | ("ip-items", "first") | ("addresses", "routes" | "rules") => {
            array_of(key)
        }
        ("addresses", "ip") => json!({"items": reference("addresses")}),
        _ => return None,
    })
}

/// Replaces each link by its text.
fn without_links(text: &str) -> String {
    let Some((before, rest)) = text.split_once("](") else { return text.to_owned() };
    let (before, label) = before.rsplit_once('[').unwrap();
    format!("{before}{label}{}", without_links(rest.split_once(')').unwrap().1))
}

fn key_schema(section: &str, key: &Key) -> Value {
    let mut schema = nested(section, key.name).unwrap_or_else(|| match &key.values {
        // The range applies to a bare number.
        Values::Number(range, "ms" | "s") => json!({"anyOf": [
            {"type": "integer", "minimum": range.start(), "maximum": range.end()},
            {"type": "string"},
        ]}),
        Values::Number(range, _) => {
            json!({"type": "integer", "minimum": range.start(), "maximum": range.end()})
        }
        // The reference lists one spelling of each value.
        Values::Words(words) if (section, key.name) == ("systems", "type") => {
            json!({"enum": ([words.as_slice(), &["sharded", "replicated"]].concat())})
        }
        Values::Words(words) => json!({"enum": words}),
        Values::Truth => json!({"type": "boolean"}),
        Values::Text(_) => json!({}),
    });
    let details = match (key.values.to_string(), &key.default) {
        (values, _) if values.is_empty() => String::new(),
        (values, DefaultValue::Required) => format!("\n\nValues: {values}. Required."),
        (values, default) => format!("\n\nValues: {values}. Default: {default}."),
    };
    schema["description"] = without_links(&format!("{}{details}", key.text)).into();
    let example: Value = serde_json::from_str(&format!("{{{}}}", key.example)).unwrap();
    schema["examples"] = json!([example[key.name]]);
    schema
}

/// Returns a schema that describes the keys of these sections, and allows any other key or value.
fn open(names: &[&str]) -> Value {
    let (mut properties, mut required) = (Map::new(), Vec::new());
    for section in sections().iter().filter(|section| names.contains(&section.name)) {
        for key in &section.keys {
            properties.insert(key.name.to_owned(), key_schema(section.name, key));
            if key.default == DefaultValue::Required {
                required.push(key.name);
            }
        }
    }
    json!({"properties": properties, "required": required})
}

/// Returns the schema of an object with the keys of these sections and no others.
fn closed(names: &[&str]) -> Value {
    let mut schema = open(names);
    schema["type"] = "object".into();
    schema["additionalProperties"] = false.into();
    schema
}

fn schema() -> Value {
    let mut definitions = Map::new();
    let mut check_types = Vec::new();
    for name in sections().iter().map(|section| section.name) {
        let definition = match name {
            "cluster-wide" => closed(&[name, "timings", "local"]),
            "joining" => closed(&[name, "local", "bootstrap", "timings"]),
            "timings" | "local" | "bootstrap" => continue,
            // Scripts have settings of their own, and an item or an address may be a string.
            "settings" | "items" | "addresses" | "checks" => open(&[name]),
            "ip-items" => open(&[name, "addresses"]),
            _ => match name.strip_prefix("checks.") {
                Some(kind) => {
                    let is_kind = json!({"required": ["type"], "properties": {"type": {"const": kind}}});
                    check_types.push(json!({"if": is_kind, "then": reference(name)}));
                    closed(&["checks", name])
                }
                None => closed(&[name]),
            },
        };
        definitions.insert(name.to_owned(), definition);
    }
    definitions["checks"]["allOf"] = check_types.into();
    let ip_system = json!({
        "properties": {"config": reference("settings"), "data": array_of("ip-items")},
        "if": {"anyOf": [{"required": ["via"]}, {"required": ["pool"]}]},
        "else": {"properties": {
            "config": {"propertyNames": {"enum": keys_at(&["settings"])}},
            "data": {"items": {"propertyNames": {"enum": keys_at(IP_ITEM)}}},
        }},
    });
    definitions.insert("ip-system".to_owned(), ip_system);
    json!({
        "$comment": format!("generated by `{WRITE_COMMAND}` from flip-core/src/config/reference"),
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "The config of flip",
        "allowComments": true,
        "allowTrailingCommas": true,
        "if": {"required": ["bind"]},
        "then": reference("joining"),
        "else": reference("cluster-wide"),
        "definitions": definitions,
    })
}

/// Validates a value, as far as [`schema`] uses JSON Schema. Returns the paths of the mistakes.
fn mistakes(root: &Value, schema: &Value, value: &Value, at: &str) -> Vec<String> {
    let check = |schema: &Value| mistakes(root, schema, value, at);
    let list = |keyword: &str| schema[keyword].as_array().into_iter().flatten();
    if let Some(pointer) = schema["$ref"].as_str() {
        return check(root.pointer(&pointer[1..]).unwrap());
    }
    let kind = match value {
        Value::Object(_) => "object",
        Value::Array(_) => "array",
        Value::Bool(_) => "boolean",
        Value::String(_) => "string",
        Value::Number(number) if !number.is_f64() => "integer",
        _ => "other",
    };
    let is_wrong = schema.as_bool() == Some(false)
        || schema.get("type").is_some_and(|expected| expected != kind)
        || schema.get("const").is_some_and(|expected| expected != value)
        || schema["enum"].as_array().is_some_and(|words| !words.contains(value))
        || schema["minimum"].as_f64().zip(value.as_f64()).is_some_and(|(limit, number)| number < limit)
        || schema["maximum"].as_f64().zip(value.as_f64()).is_some_and(|(limit, number)| number > limit)
        || (value.is_object() && list("required").any(|key| value.get(key.as_str().unwrap()).is_none()))
        || (schema["anyOf"].is_array() && list("anyOf").all(|one| !check(one).is_empty()));
    let mut found: Vec<_> = is_wrong.then(|| at.to_owned()).into_iter().collect();
    found.extend(list("allOf").flat_map(check));
    if let Some(condition) = schema.get("if") {
        found.extend(check(&schema[if check(condition).is_empty() { "then" } else { "else" }]));
    }
    for (key, child) in value.as_object().into_iter().flatten() {
        let at = format!("{at}/{key}");
        let of_child = schema["properties"].get(key).unwrap_or(&schema["additionalProperties"]);
        found.extend(mistakes(root, of_child, child, &at));
        found.extend(mistakes(root, &schema["propertyNames"], &json!(key), &at));
    }
    for (index, child) in value.as_array().into_iter().flatten().enumerate() {
        found.extend(mistakes(root, &schema["items"], child, &format!("{at}/{index}")));
    }
    found
}

fn parse(text: &str) -> Value {
    parse_to_ast(text, &CollectOptions::default(), &ParseOptions::default()).unwrap().value.unwrap().into()
}

#[test]
fn the_schema_is_current() {
    let text = serde_json::to_string_pretty(&schema()).unwrap();
    assert_current("docs/cluster.schema.json", &format!("{text}\n"));
}

#[test]
fn every_section_and_every_object_has_its_place_in_the_schema() {
    let schema = schema();
    let text = schema.to_string();
    for name in schema["definitions"].as_object().unwrap().keys() {
        assert!(text.contains(&reference(name)["$ref"].to_string()), "no key refers to {name}");
    }
    for section in sections() {
        for key in &section.keys {
            let of_key = key_schema(section.name, key);
            assert_eq!(
                mistakes(&schema, &of_key, &of_key["examples"][0], key.name),
                [""; 0],
                "{}",
                section.name
            );
            let has_keys = of_key["examples"][0].is_object() && key.name != "headers";
            assert!(!has_keys || nested(section.name, key.name).is_some(), "{} {}", section.name, key.name);
        }
    }
}

#[test]
fn the_examples_fit_the_schema() {
    let schema = schema();
    let mut configs = Vec::new();
    for example in fs::read_dir(in_repository("examples")).unwrap() {
        for file in fs::read_dir(example.unwrap().path()).into_iter().flatten() {
            let path = file.unwrap().path();
            if path.extension().is_some_and(|it| it == "json") && !path.ends_with("flip-dashboard.json") {
                configs.push((path.display().to_string(), fs::read_to_string(path).unwrap()));
            }
        }
    }
    for block in read("docs/configuration.md").split("```jsonc\n{").skip(1) {
        configs.push(("configuration.md".to_owned(), format!("{{{}", block.split("```").next().unwrap())));
    }
    assert!(configs.len() > 10);
    for (name, text) in configs {
        assert_eq!(mistakes(&schema, &schema, &parse(&text), ""), [""; 0], "{name}");
    }
}

#[test]
fn the_schema_finds_mistakes_and_leaves_scripts_their_keys() {
    let schema = schema();
    for (name, system, expected) in [
        ("ip", json!({"isolate": "drop"}), Some("isolate")),
        ("ip", json!({"isolated": "hold"}), Some("isolated")),
        ("ip", json!({"fall": 0}), Some("fall")),
        ("ip", json!({"timeout": "1m", "cool_down": true}), Some("cool_down")),
        ("ip", json!({"config": {"interfac": "eth0"}}), Some("config/interfac")),
        ("ip", json!({"checks": [{"type": "tcp"}]}), Some("checks/0")),
        ("ip", json!({"checks": [{"type": "tcp", "port": 80, "url": "/"}]}), Some("checks/0/url")),
        ("web", json!({"alive": "ip_up", "data": [{"ip": "10.0.0.9", "zone": 1}]}), Some("data/0/zone")),
        ("ip", json!({"via": "aws", "data": [{"ip": "10.0.0.9", "zone": 1}]}), None),
        (
            "dns",
            json!({"type": "sharded", "config": {"probe": "/"}, "data": [{"name": "a", "scope": 1}]}),
            None,
        ),
    ] {
        let config = json!({"servers": {"a": {"ip": "10.0.0.1"}}, "cluster": {"system": {name: system}}});
        let expected: Vec<_> = expected.iter().map(|path| format!("/cluster/system/{name}/{path}")).collect();
        assert_eq!(mistakes(&schema, &schema, &config, ""), expected, "{config}");
    }
}
