//! The definitions of flip's terms, for the tables at the top of the reference pages.

use super::Page;

const TERMS: &[(&str, &str)] = &[
    ("node, member", "A server of the cluster. *This node* is the server whose daemon reports or answers."),
    (
        "item, holder",
        "An item is an address, a job or anything else that flip moves between servers. Its holder is \
         the server that has it now.",
    ),
    ("system", "A list of items of one kind in the config, such as `ip` for addresses."),
    (
        "home, failback",
        "An item's home is the server that holds it when all is well. Failback is the item's return \
         to that server.",
    ),
    ("placement", "The calculation of which server should hold which item."),
    ("standby", "A server that could take an item over from its holder."),
    ("hook, handler", "The code that starts an item on a server (`alive`) or stops it there (`down`)."),
    ("announce", "To tell the network which server has an address now, as by gratuitous ARP."),
    (
        "voter, quorum",
        "The voters are the servers that decide whether a silent server is down. A quorum is as many \
         of them as must agree, by default a majority.",
    ),
    (
        "case, ballot, verdict",
        "A case is the suspicion that a server is down. A ballot is one voter's vote that it is, and \
         ballots from a quorum make the verdict.",
    ),
    (
        "isolated",
        "A server is isolated while it reaches no quorum. By the config key `isolated`, it then keeps \
         its items (`keep`), also takes those of others (`take`), or releases its items (`drop`).",
    ),
    (
        "lease",
        "The permission to hold a `drop` item. It ends unless a majority of the voters keeps renewing \
         it.",
    ),
    ("fence", "The mechanism, usually nftables rules, that silences an address when its lease ends."),
    ("unclean", "A server has failed to stop the item, so no other server takes it."),
    ("drained", "A drained server was emptied by `flip drain`, and gets no items until `flip undrain`."),
    (
        "hold-down",
        "A waiting time after a server or its link has recovered, before the server gets items again.",
    ),
    (
        "generation",
        "A number for one run of a server's daemon. It grows at each start, and when a running server \
         was declared down.",
    ),
    (
        "catalog",
        "The cluster's running config: the config file and all later edits. Each server stores a \
         copy.",
    ),
    (
        "edition",
        "The config key that selects a set of [defaults](configuration.md#editions). The newest is \
         2028.",
    ),
    ("pool", "A source of addresses outside the config, such as etcd or a script."),
    (
        "trial",
        "A mode in which another tool, such as keepalived, has the addresses, and flip only reports \
         what it would do.",
    ),
    (
        "site, federation",
        "A [federation](federation.md) is a group of clusters, its sites. Its *global* items move \
         between the sites.",
    ),
    ("reader", "A client that [may only look](monitoring.md#readers), and gets no settings or error texts."),
    ("LINK", "Another failover tool, [whose API flip also serves](coming-from.md#link)."),
];

impl Page {
    /// Adds the section "Terms". `names` lists the first word of each row, separated by spaces.
    pub(super) fn terms(&mut self, names: &str) {
        let mut rows = Vec::new();
        for name in names.split_whitespace() {
            let found = TERMS.iter().find(|(term, _)| term.split(',').next() == Some(name));
            let (term, meaning) = found.unwrap_or_else(|| panic!("{name} has no definition"));
            rows.push([term.to_string(), meaning.to_string()]);
        }
        self.add("## Terms\n\n[Concepts](concepts.md) explains how these fit together.");
        self.table(["term", "meaning"], rows);
    }
}
