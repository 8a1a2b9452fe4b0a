//! Keys at the top of a file that concern one server alone, and those below its `witness` and
//! `admin`.

use serde_json::json;

use super::DefaultValue::Required;
use super::{ConfigSection, Key, Values, default_is, default_text, key, number, section, text, words};
use crate::config::privileges::PrivilegeMode;
use crate::config::{DEFAULT_LUA_MEMORY_MIB, DEFAULT_LUA_STEPS, admin, bounds, parsed};

pub(super) fn sections() -> Vec<ConfigSection> {
    vec![
        section(
            "local",
            "Top level: one server alone",
            "Each server reads these keys in its own file only. Most of them take effect when its daemon \
             starts.",
            local(),
        ),
        section("witness", "witness", "", witness()),
        section("admin", "admin", "File names are relative to the folder of the config.", admin()),
        section("admin.tls", "admin.tls", "Files in PEM format.", admin_tls()),
        section("federation", "federation", "", federation()),
    ]
}

fn local() -> Vec<Key> {
    vec![
        key(
            "id",
            text("one of the ids in `servers`"),
            default_text("the host name, with or without its domain"),
            "Which server this is. `--id` overrides it.",
            r#""id": "web1""#,
        ),
        key(
            "key_file",
            text("the path of a file"),
            default_text("none"),
            "The file with the key that all servers share; `flip keygen --out FILE` makes it. Without a \
             key, anybody on the network can forge messages. `flip key` [changes \
             it](operating.md#rotate-the-key) while the cluster runs.",
            r#""key_file": "/etc/flip/key""#,
        ),
        key(
            "key",
            text("64 hexadecimal digits"),
            default_text("`key_file`"),
            "The key itself, instead of a file. Any other text is taken as a passphrase, which somebody \
             who records the traffic can try to guess.",
            r#""key": "8f3c0b6d5e1a49c7a2d4f60b9e7c1835d6a0f2b84c9e3175608bdf2a4c7e9130""#,
        ),
        key(
            "cluster_id",
            text(super::name_syntax()),
            default_is("flip"),
            "Keeps clusters apart that share a key. It must be the same on all servers.",
            r#""cluster_id": "office""#,
        ),
        key(
            "log_level",
            words(&parsed::LOG_LEVELS),
            default_is("info"),
            "The lowest level that is logged; `fatal` logs only the error that ends the daemon. \
             `--log-level` overrides it.",
            r#""log_level": "debug""#,
        ),
        key(
            "witness",
            text("an object"),
            default_text("none"),
            "An address that must answer before this server may declare another one down. For clusters of \
             [two servers](failover.md#two-servers).",
            r#""witness": {"ping": "10.0.0.254"}"#,
        ),
        key(
            "admin",
            text("an object"),
            default_text("none"),
            "Where the [HTTP API](api.md) and its page for browsers listen by TCP.",
            r#""admin": {"listen": "127.0.0.1:7600"}"#,
        ),
        key(
            "federation",
            text("an object"),
            default_text("none"),
            "The name and the address of this cluster as a site of a [federation](federation.md).",
            r#""federation": {"site": "dc-1", "ip": "10.0.0.100", "key_file": "/etc/flip/federation.key"}"#,
        ),
        key(
            "user",
            text("the name or number of a user"),
            default_text("the user that starts the daemon"),
            "The user that the daemon becomes when it was started as root. It keeps the \
             [privileges](install.md#privileges) that it needs.",
            r#""user": "flip""#,
        ),
        key(
            "privileges",
            words(&PrivilegeMode::NAMES),
            default_is("auto"),
            "What a daemon that was started as root keeps. `least`: only the \
             [privileges](install.md#privileges) that it needs. `keep`: all of them. `auto`: all if it \
             runs scripts or programs and has no `user`, else `least`.",
            r#""privileges": "least""#,
        ),
        key(
            "scripts_dir",
            text("the path of a folder"),
            default_text("`scripts` beside the config"),
            "The folder of the [Lua scripts](scripts.md).",
            r#""scripts_dir": "/etc/flip/scripts""#,
        ),
        key(
            "plugins",
            text(format!("an array of up to {} names of scripts", bounds::PLUGINS)),
            default_is(json!([])),
            "Scripts that run [as long as the daemon](scripts.md#plugins).",
            r#""plugins": ["watch"]"#,
        ),
        key(
            "lua_memory",
            Values::Number(bounds::LUA_MEMORY, "MiB"),
            default_is(DEFAULT_LUA_MEMORY_MIB),
            "Memory that one call of a script may use.",
            r#""lua_memory": 128"#,
        ),
        key(
            "lua_steps",
            number(bounds::LUA_STEPS),
            default_is(DEFAULT_LUA_STEPS),
            "Loop turns and function calls that one call of a script may take.",
            r#""lua_steps": 1000000000"#,
        ),
        key(
            "unsafe_lua",
            Values::Truth,
            default_is(false),
            "Gives scripts the whole library of Luau, also `require`, `loadstring` and `debug`, and lets \
             them change it.",
            r#""unsafe_lua": true"#,
        ),
    ]
}

fn witness() -> Vec<Key> {
    vec![key(
        "ping",
        text("an IP address"),
        Required,
        "The address to ping: that of the gateway, or of another host that is always there. No server and \
         no item may have it.",
        r#""ping": "10.0.0.254""#,
    )]
}

fn admin() -> Vec<Key> {
    vec![
        key(
            "listen",
            text("`\"IP:PORT\"`"),
            Required,
            "The address to listen at. If other hosts can reach it, `token_file` and `tls` are required.",
            r#""listen": "127.0.0.1:7600""#,
        ),
        key(
            "token_file",
            text("the path of a file"),
            default_text("none"),
            "Tokens with which clients may look and change things: one a line, after a name if you like. \
             Without them, nobody can change anything by TCP. `flip keygen --out FILE` makes a file with \
             one.",
            r#""token_file": "token""#,
        ),
        key(
            "read_token_file",
            text("the path of a file"),
            default_text("none"),
            "Tokens with which clients may only look. Without any token file, everybody on this host may \
             look.",
            r#""read_token_file": "read-token""#,
        ),
        key(
            "tls",
            text("an object"),
            default_text("none, plain HTTP"),
            "The certificate of this server, for HTTPS.",
            r#""tls": {"cert": "cert.pem", "key": "key.pem"}"#,
        ),
        key(
            "hosts",
            text(format!("an array of up to {} host names", admin::MAX_HOST_NAMES)),
            default_is(json!([])),
            "Names under which clients may ask for it, beside IP addresses and `localhost`.",
            r#""hosts": ["flip.example.org"]"#,
        ),
    ]
}

fn federation() -> Vec<Key> {
    vec![
        key(
            "site",
            text(super::name_syntax()),
            Required,
            "The name of this site. No other site of the federation has it.",
            r#""site": "dc-1""#,
        ),
        key(
            "ip",
            text("an IP address"),
            Required,
            "The address at which the other sites reach this one. It must be an item of this cluster: the \
             server that holds it speaks for the site.",
            r#""ip": "10.0.0.100""#,
        ),
        key(
            "port",
            number(bounds::PORT),
            default_is(9610),
            "The port at that address, UDP and TCP.",
            r#""port": 9611"#,
        ),
        key(
            "key_file",
            text("the path of a file"),
            Required,
            "The file with the key that all sites share; `flip keygen --out FILE` makes it. It is not the key \
             of this cluster.",
            r#""key_file": "/etc/flip/federation.key""#,
        ),
    ]
}

fn admin_tls() -> Vec<Key> {
    let path = || text("the path of a file");
    vec![
        key(
            "cert",
            path(),
            Required,
            "The certificate, followed by those between it and the root.",
            r#""cert": "cert.pem""#,
        ),
        key("key", path(), Required, "Its private key.", r#""key": "key.pem""#),
        key(
            "client_ca",
            path(),
            default_text("none"),
            "Clients then need a certificate that this authority signed, beside their token.",
            r#""client_ca": "clients.pem""#,
        ),
    ]
}
