//! Mocks of the providers, each with one address that another server has at first.

use serde_json::{Value, json};

pub(super) const ADDRESS: &str = "10.0.0.9";
pub(super) const OWN_ADDRESS: &str = "10.0.0.1";

/// The server to which the provider sends the address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Holder {
    #[default]
    Other,
    Nobody,
    This,
}

/// Carries out a request, and returns the status and the body of the answer.
pub(super) type Provider = fn(&str, &mut Holder) -> (u16, String);

/// Returns the method, and the path without its query.
fn route(request: &str) -> (&str, &str) {
    let mut parts = request.split([' ', '?']);
    (parts.next().unwrap(), parts.next().unwrap())
}

fn target(holder: Holder) -> &'static str {
    if holder == Holder::This { OWN_ADDRESS } else { "10.0.0.2" }
}

fn aws_metadata(path: &str, holder: Holder) -> (u16, String) {
    let body = match path.rsplit('/').next().unwrap() {
        "token" => "session",
        "mac" => "02:00:00:00:00:01",
        "interface-id" => "eni-1",
        "region" => "eu-west-1",
        "subnet-ipv4-cidr-block" => "10.0.0.0/24",
        "local-ipv4s" if holder == Holder::This => "10.0.0.1\n10.0.0.9",
        "local-ipv4s" => OWN_ADDRESS,
        "" => "role",
        "role" => r#"{"AccessKeyId": "A", "SecretAccessKey": "s"}"#,
        _ => return (404, String::new()),
    };
    (200, body.to_owned())
}

pub(super) fn ec2(request: &str, holder: &mut Holder) -> (u16, String) {
    let (_, path) = route(request);
    if path.starts_with("/latest/") {
        return aws_metadata(path, *holder);
    }
    if request.contains("DryRun=true") {
        return (412, "<Code>DryRunOperation</Code>".to_owned());
    }
    if request.contains(&format!("PrivateIpAddress.1={OWN_ADDRESS}")) {
        return (400, "<Code>InvalidParameterValue</Code>".to_owned());
    }

    if !request.contains("Action=Describe") {
        *holder = Holder::This;
    }
    let interface = if *holder == Holder::This { "eni-1" } else { "eni-2" };
    let destination = format!("<destinationCidrBlock>{ADDRESS}/32</destinationCidrBlock>");
    let interface = format!("<networkInterfaceId>{interface}</networkInterfaceId>");
    (200, format!("<routeSet><item>{destination}{interface}</item></routeSet>"))
}

pub(super) fn route53(request: &str, holder: &mut Holder) -> (u16, String) {
    let body = match route(request) {
        (_, path) if path.starts_with("/latest/") => return aws_metadata(path, *holder),
        ("POST", _) => {
            *holder = Holder::This;
            "<Id>/change/C1</Id><Status>PENDING</Status>".to_owned()
        }
        (_, "/2013-04-01/change/C1") => "<Status>INSYNC</Status>".to_owned(),
        _ => {
            let record = format!("<Name>shop.test.</Name><Type>A</Type><Value>{}</Value>", target(*holder));
            format!("<ResourceRecordSet>{record}</ResourceRecordSet>")
        }
    };
    (200, body)
}

/// This server has the id 1, and the other one 2.
pub(super) fn hetzner_cloud(request: &str, holder: &mut Holder) -> (u16, String) {
    let id = match holder {
        Holder::This => Some(1),
        Holder::Other => Some(2),
        Holder::Nobody => None,
    };
    let server = |server| {
        let aliases = Vec::from_iter((id == Some(server)).then_some(ADDRESS));
        json!({"id": server, "private_net": [{"network": 5, "alias_ips": aliases}]})
    };
    let page = |resource: &str, objects: Value| json!({resource: objects, "meta": {"pagination": {}}});

    let body = match route(request) {
        ("GET", "/hetzner/v1/metadata/instance-id") => json!(1),
        ("GET", "/floating_ips") => page("floating_ips", json!([{"id": 7, "ip": ADDRESS, "server": id}])),
        ("GET", "/servers") => page("servers", json!([server(1), server(2)])),
        ("GET", "/actions/13") => json!({"action": {"id": 13, "status": "success"}}),
        ("PUT", _) => json!({}),
        (_, path) => {
            let is_removal = path.ends_with("/unassign") || path.starts_with("/servers/2/");
            if !is_removal && id.is_some() {
                return (422, json!({"error": {"code": "floating_ip_assigned"}}).to_string());
            }
            *holder = if is_removal { Holder::Nobody } else { Holder::This };
            json!({"action": {"id": 13, "status": "running"}})
        }
    };
    (200, body.to_string())
}

/// The address is part of a failover subnet.
pub(super) fn robot(request: &str, holder: &mut Holder) -> (u16, String) {
    let (method, path) = route(request);
    if path != "/failover" && path != "/failover/10.0.0.8" {
        return (404, json!({"error": {"code": "NOT_FOUND"}}).to_string());
    }
    if method == "POST" {
        *holder = Holder::This;
    }

    let subnet = json!({"ip": "10.0.0.8", "netmask": "255.255.255.248", "active_server_ip": target(*holder)});
    let entry = json!({"failover": subnet});
    (200, if path == "/failover" { json!([entry]) } else { entry }.to_string())
}

/// This server counts as the holder once the address is in the status of the Service.
pub(super) fn kubernetes(request: &str, holder: &mut Holder) -> (u16, String) {
    if request.contains("watch=1") {
        return (200, "{\"type\": \"ADDED\"}\n".to_owned());
    }
    if request.starts_with("PATCH ") && request.contains(ADDRESS) {
        *holder = Holder::This;
    }

    let ingress = Vec::from_iter((*holder == Holder::This).then(|| json!({"ip": ADDRESS})));
    let service = json!({
        "metadata": {"name": "shop", "namespace": "test", "uid": "1", "resourceVersion": "5"},
        "spec": {"healthCheckNodePort": 30001},
        "status": {"loadBalancer": {"ingress": ingress}},
    });
    let items = Vec::from_iter((route(request).1 == "/api/v1/services").then_some(service));
    (200, json!({"metadata": {"resourceVersion": "9"}, "items": items}).to_string())
}
