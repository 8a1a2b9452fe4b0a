//! `docs/api.md`, from the OpenAPI document of a running daemon.

use serde_json::{Value, json};

use super::{Page, code, code_list, sentence};
use crate::api::One;

/// The tags of the operations, each with its heading.
const TAGS: [(&str, &str); 7] = [
    ("look", "Status and events"),
    ("health", "Health and metrics"),
    ("operate", "Maintenance"),
    ("edit", "Edits"),
    ("keys", "Keys"),
    ("sites", "Sites"),
    ("link", "LINK's endpoints"),
];

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the description of a schema. That of an optional reference is one level down.
fn description(schema: &Value) -> String {
    let description = schema["description"].as_str().or(schema["oneOf"][0]["description"].as_str());
    // Links of rustdoc have no target here.
    description.unwrap_or_default().replace("[`", "`").replace("`]", "`")
}

fn type_name(schema: &Value) -> String {
    if let Some((_, name)) = text(&schema["$ref"]).rsplit_once('/') {
        return format!("[{name}](#type-{})", name.to_lowercase());
    }
    let simple = |kind: &Value| match text(kind) {
        "" => "any".to_owned(),
        "array" => format!("array of {}", type_name(&schema["items"])),
        kind => kind.to_owned(),
    };
    let alternatives: Vec<_> = match &schema["type"] {
        _ if schema["oneOf"].is_array() => elements(&schema["oneOf"]).map(type_name).collect(),
        Value::Array(kinds) => kinds.iter().map(simple).collect(),
        kind => vec![simple(kind)],
    };
    alternatives.join(" or ")
}

/// Returns a row for each field of a schema, at any depth: its path, type and description.
fn field_rows(schema: &Value, prefix: &str) -> Vec<[String; 3]> {
    if schema["$ref"].is_string() {
        return vec![["…".to_owned(), type_name(schema), "All fields of this type.".to_owned()]];
    }
    let mut rows = Vec::new();
    let mut prefix = prefix.to_owned();
    // One form of an enum with a tag, such as `"kind": "down"`.
    let tag = entries(&schema["properties"]).find(|(_, field)| elements(&field["enum"]).count() == 1);
    if let Some((name, field)) = tag {
        rows.push([code(&format!("\"{name}\": {}", field["enum"][0])), String::new(), description(schema)]);
        prefix = "↳ ".to_owned();
    }
    for (name, field) in entries(&schema["properties"]).filter(|field| Some(*field) != tag) {
        let is_required = elements(&schema["required"]).any(|required| text(required) == name);
        let kind = type_name(field) + if is_required { "" } else { ", optional" };
        rows.push([format!("{prefix}{}", code(name)), kind, description(field)]);
        if field["properties"].is_object() {
            rows.extend(field_rows(field, "↳ "));
        }
    }
    for part in elements(&schema["allOf"]).chain(elements(&schema["oneOf"])) {
        rows.extend(field_rows(part, &prefix));
    }
    rows
}

/// Returns the type of a request's or a response's body.
fn body_type(body: &Value) -> Option<String> {
    let (media, content) = entries(&body["content"]).next()?;
    let name = type_name(&content["schema"]);
    Some(if media == "application/json" { name } else { format!("{name} as `{media}`") })
}

fn add_operation(page: &mut Page, method: &str, path: &str, operation: &Value) {
    page.add(format!("### `{} {path}`", method.to_uppercase()));
    page.add(text(&operation["summary"]));
    page.add(text(&operation["description"]));
    let mut lines = Vec::new();
    for parameter in elements(&operation["parameters"]) {
        let (name, place) = (code(text(&parameter["name"])), text(&parameter["in"]));
        let about = sentence(text(&parameter["description"]));
        lines.push(format!("- {name} ({place}, {}): {about}", type_name(&parameter["schema"])));
    }
    lines.extend(body_type(&operation["requestBody"]).map(|body| format!("- Request body: {body}")));
    for (status, response) in entries(&operation["responses"]).filter(|(status, _)| !status.ends_with("XX")) {
        let body = body_type(response).map(|body| format!(" ({body})")).unwrap_or_default();
        lines.push(format!("- Response {status}: {}{body}", text(&response["description"])));
    }
    page.add(lines.iter().map(|line| line.replace('\n', " ")).collect::<Vec<_>>().join("\n"));
}

#[test]
fn the_page_of_the_api_is_current() {
    let document = One::start(json!({}), json!({})).ask("GET", "/openapi.json", None).json();
    let mut page = Page::new("The HTTP API", "`GET /openapi.json`");
    page.add(
        "Commands talk to the daemon through this API, and `GET /openapi.json` describes it for programs.\n\
         [Monitoring](monitoring.md#access) explains access over TCP with `admin`, tokens and readers.\n\n\
         ```sh\ncurl --unix-socket /var/lib/flip/web1/flip.sock http://localhost/v1/status\n```",
    );
    page.add(text(&document["info"]["description"]));
    page.add(
        "Errors have a status of 400 or more and an [ErrorBody](#type-errorbody) with a \
         [code](#type-errordetail).",
    );

    let mut operations = Vec::new();
    for (path, methods) in entries(&document["paths"]) {
        for (method, operation) in entries(methods) {
            let tag = TAGS.iter().position(|(tag, _)| operation["tags"][0] == *tag);
            operations.push((tag.expect("a tag that has a heading"), method, path, operation));
        }
    }
    let in_group = |group: usize| operations.iter().filter(move |(tag, ..)| *tag == group);
    let overview = TAGS.iter().enumerate().map(|(group, (_, heading))| {
        let mut paths: Vec<_> = in_group(group).map(|(_, _, path, _)| path).collect();
        paths.dedup();
        let anchor = heading.to_lowercase().replace('\'', "").replace(' ', "-");
        [format!("[{heading}](#{anchor})"), code_list(paths)]
    });
    page.table(["section", "paths"], overview);
    for (group, (_, heading)) in TAGS.iter().enumerate() {
        page.add(format!("## {heading}"));
        for (_, method, path, operation) in in_group(group) {
            add_operation(&mut page, method, path, operation);
        }
    }

    page.add("## Types\n\nA field with ↳ belongs to the last row without one.");
    for (name, schema) in entries(&document["components"]["schemas"]) {
        page.add(format!("### Type {name}"));
        page.add(description(schema));
        if schema["enum"].is_array() {
            page.add(format!("One of {}.", code_list(elements(&schema["enum"]).map(text))));
        }
        let head = if schema["oneOf"].is_array() { "one of" } else { "field" };
        page.table([head, "type", "meaning"], field_rows(schema, ""));
    }
    page.assert_current("docs/api.md");
}
