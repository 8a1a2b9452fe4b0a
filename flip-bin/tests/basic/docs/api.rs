//! `docs/api.md`, from the OpenAPI document of a running daemon.

use serde_json::{Value, json};

use super::{Page, code, code_list, sentence};
use crate::support::one::One;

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

/// The meanings of the values of enums, for which the OpenAPI document has no place.
const LEGENDS: &[(&str, &str)] = &[
    (
        "Because",
        "`home`: the item's home may have it. `fewest`: its home may not, and of the servers that \
         may, this one has the fewest items. `replicated`: every server that may have the item holds \
         it. `nobody`: no server may have it. `in_reach`: there is no quorum, and a `take` item goes \
         to a reachable server.",
    ),
    ("CheckHealth", "`unproven` means that too few runs have completed since the daemon started."),
    (
        "ExposedBy",
        "`trouble`: a server that should be able to take the item has a fault. `operator`: all such \
         servers were drained or stopped, or fail a check that only one server has passed at a time; \
         or the checks are paused. `config`: the config allows no other server.",
    ),
    ("ItemState", "[Events](events.md#states-of-an-item) explains each state."),
    ("LinkState", "[Coming from LINK](coming-from.md#link) explains each state."),
    (
        "MemberState",
        "`unknown`: never seen since this server started. `suspect`: it does not answer, but no quorum \
         has declared it down yet. `left`: it has shut down gracefully.",
    ),
    (
        "What",
        "`came`: the item became active on the server. `went`: it was released there. `died`: the \
         server was declared down while it held the item. `failed`: the item could not be held there. \
         `stuck`: it could not be released there.",
    ),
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
        "Each flip daemon serves this API, by which a program can read the state of the cluster and change \
         it.\n\
         The `flip` commands use it too, and `GET /openapi.json` returns its OpenAPI description.\n\n\
         The API is always on a Unix socket, here that of the server web1. \
         [Security](security.md#access) explains\n\
         how to serve it over TCP, with tokens.\n\n\
         ```sh\ncurl --unix-socket /var/lib/flip/web1/flip.sock http://localhost/v1/status\n```",
    );
    page.add(text(&document["info"]["description"]));
    page.add(
        "Errors have a status of 400 or more and an [ErrorBody](#type-errorbody) with a \
         [code](#type-errordetail).",
    );
    page.add(super::SEE_GLOSSARY);
    page.add("## All paths");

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

    page.add(
        "## Types\n\n\
         These are the JSON bodies of requests and responses, in alphabetical order. In their tables:\n\n\
         - A field with ↳ belongs to the last row without one.\n\
         - A row that begins with … stands for all fields of another type.\n\
         - A table with the heading \"one of\" lists alternatives, of which a value has exactly one.\n\
         - The *answering node* is the server to which you sent the request, and \"none\" means null \
         or absent.",
    );
    for (name, schema) in entries(&document["components"]["schemas"]) {
        page.add(format!("### Type {name}"));
        page.add(description(schema));
        if schema["enum"].is_array() {
            page.add(format!("One of {}.", code_list(elements(&schema["enum"]).map(text))));
        }
        if let Some((_, legend)) = LEGENDS.iter().find(|(of, _)| *of == name.as_str()) {
            page.add(*legend);
        }
        let head = if schema["oneOf"].is_array() { "one of" } else { "field" };
        page.table([head, "type", "meaning"], field_rows(schema, ""));
    }
    page.assert_current("docs/api.md");
}
