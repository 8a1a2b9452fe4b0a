//! `/openapi.json` conforms to OpenAPI 3.1, so that clients can be generated from it.

use std::collections::BTreeSet;

use super::*;

/// Returns the mistakes in the document, each with its place.
fn mistakes(document: &Value) -> Vec<String> {
    let mut found = Vec::new();
    let mut ids = BTreeSet::new();
    let version = document["info"]["version"].as_str().unwrap_or_default();
    if version.is_empty() || document["info"]["title"].as_str().is_none() {
        found.push("info: a title and a version are needed".to_owned());
    }
    for (path, methods) in document["paths"].as_object().into_iter().flatten() {
        let names: BTreeSet<_> =
            path.split('{').skip(1).filter_map(|rest| rest.split('}').next()).map(str::to_owned).collect();
        for (method, operation) in methods.as_object().into_iter().flatten() {
            let at = format!("{method} {path}");
            let id = operation["operationId"].as_str().unwrap_or_default();
            if !ids.insert(id.to_owned()) {
                found.push(format!("{at}: a second operation has the id {id:?}"));
            }
            found.extend(parameters(operation, &names).into_iter().map(|what| format!("{at}: {what}")));
            let responses = operation["responses"].as_object();
            for (code, response) in responses.into_iter().flatten() {
                if response["description"].as_str().is_none_or(str::is_empty) {
                    found.push(format!("{at}: {code} has no description"));
                }
                content(&response["content"], &format!("{at}: {code}"), &mut found);
            }
            if responses.is_none_or(serde_json::Map::is_empty) {
                found.push(format!("{at}: no responses"));
            }
            if let Some(body) = operation.get("requestBody") {
                content(&body["content"], &format!("{at}: the body"), &mut found);
            }
        }
    }
    references(document, document, &mut found);
    found
}

fn parameters(operation: &Value, path: &BTreeSet<String>) -> Vec<String> {
    let mut found = Vec::new();
    let mut seen = BTreeSet::new();
    for parameter in operation["parameters"].as_array().into_iter().flatten() {
        let name = parameter["name"].as_str().unwrap_or_default();
        let place = parameter["in"].as_str().unwrap_or_default();
        if !["path", "query", "header", "cookie"].contains(&place) {
            found.push(format!("{name:?} is in {place:?}"));
        }
        if !parameter["schema"].is_object() {
            found.push(format!("{name:?} has no schema"));
        }
        if place == "path" {
            seen.insert(name.to_owned());
            if parameter["required"] != true {
                found.push(format!("{name:?} is not required"));
            }
        }
    }
    if seen != *path {
        found.push(format!("the path has {path:?}, the parameters {seen:?}"));
    }
    found
}

fn content(content: &Value, at: &str, found: &mut Vec<String>) {
    for (kind, media) in content.as_object().into_iter().flatten() {
        if !media["schema"].is_object() {
            found.push(format!("{at}: {kind} has no schema"));
        }
    }
}

/// Finds references that lead nowhere.
fn references(value: &Value, document: &Value, found: &mut Vec<String>) {
    match value {
        Value::Object(object) => {
            if let Some(Value::String(target)) = object.get("$ref")
                && target.strip_prefix('#').and_then(|pointer| document.pointer(pointer)).is_none()
            {
                found.push(format!("{target} is not there"));
            }
            object.values().for_each(|value| references(value, document, found));
        }
        Value::Array(array) => array.iter().for_each(|value| references(value, document, found)),
        _ => {}
    }
}

#[test]
#[ignore = "system"]
fn the_document_keeps_to_the_specification() {
    let one = One::with_tokens();
    let document = one.ask("GET", "/openapi.json", None).json();
    assert_eq!(mistakes(&document), [""; 0]);

    // The check finds each kind of mistake.
    let get = |document: &mut Value| document["paths"]["/v1/members/{server}"]["get"].take();
    type Spoil = fn(&mut Value);
    let broken: [(&str, Spoil); 6] = [
        ("has no description", |get| drop(get["responses"]["200"]["description"].take())),
        ("has no schema", |get| drop(get["parameters"][0]["schema"].take())),
        ("is not required", |get| get["parameters"][0]["required"] = json!(false)),
        ("the parameters {}", |get| get["parameters"] = json!([])),
        ("a second operation", |get| get["operationId"] = json!("status")),
        ("#/nowhere is not there", |get| get["responses"]["200"]["x"] = json!({"$ref": "#/nowhere"})),
    ];
    for (what, spoil) in broken {
        let mut document = document.clone();
        let mut operation = get(&mut document);
        spoil(&mut operation);
        document["paths"]["/v1/members/{server}"]["get"] = operation;
        let found = mistakes(&document);
        assert!(found.iter().any(|mistake| mistake.contains(what)), "{what}: {found:?}");
    }
}
