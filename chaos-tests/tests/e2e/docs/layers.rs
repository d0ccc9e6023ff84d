//! Checks the layering: allowed dependencies, purity of the core crates, and workspace versions.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, Package};

/// Allowed dependencies within the workspace. Every crate must be listed.
const ALLOWED: &[(&str, &[&str])] = &[
    ("faulty-disk", &[]),
    ("faulty-clock", &[]),
    ("fuzzing", &[]),
    ("checkers", &[]),
    ("everyday", &["checkers", "dataplane-core", "model"]),
    ("bench", &["chaos-tests", "checkers", "trust"]),
    ("atm-agent", &[]),
    ("atomic-file", &[]),
    ("trust", &["atomic-file"]),
    ("import", &["conf"]),
    ("store", &[]),
    ("conf", &[]),
    ("model", &["conf", "store"]),
    ("failover", &["conf", "model"]),
    ("proto", &[]),
    ("dataplane-wire", &[]),
    ("dataplane-maps", &[]),
    (
        "dataplane-core",
        &["conf", "model", "dataplane-maps", "dataplane-wire"],
    ),
    ("dataplane-bpf", &["dataplane-maps"]),
    (
        "dataplane-replay",
        &["dataplane-core", "dataplane-wire", "conf", "model"],
    ),
    (
        "dataplane",
        &[
            "dataplane-bpf",
            "dataplane-core",
            "dataplane-wire",
            "conf",
            "model",
        ],
    ),
    (
        "atmd",
        &[
            "proto",
            "conf",
            "model",
            "atm-agent",
            "failover",
            "atomic-file",
            "trust",
            "dataplane",
            "dataplane-core",
            "dataplane-wire",
        ],
    ),
    (
        "atmctl",
        &[
            "proto",
            "conf",
            "model",
            "dataplane-core",
            "dataplane-wire",
            "dataplane-replay",
            "atomic-file",
            "trust",
            "import",
        ],
    ),
    (
        "chaos-tests",
        &[
            "checkers",
            "everyday",
            "dataplane",
            "dataplane-core",
            "conf",
            "model",
            "atmd",
            "proto",
            "trust",
        ],
    ),
    (
        "sim",
        &[
            "atm-agent",
            "checkers",
            "dataplane",
            "dataplane-core",
            "conf",
            "model",
            "atmd",
            "proto",
        ],
    ),
];

/// Crates that each crate must not depend on, directly or transitively.
const FORBIDDEN: [(&str, &[&str]); 5] = [
    ("failover", &["tokio", "openraft", "rustix", "libc", "rand"]),
    (
        "model",
        &[
            "tokio", "openraft", "tonic", "pnet", "rustix", "libc", "rand",
        ],
    ),
    (
        "dataplane-core",
        &["tokio", "openraft", "tonic", "pnet", "rustix", "rand"],
    ),
    ("dataplane", &["openraft", "tonic"]),
    ("atmctl", &["aya", "rtnetlink", "pnet", "openraft"]),
];

#[test]
fn crates_depend_only_downwards() {
    let metadata = metadata();
    let allowed: BTreeMap<_, _> = ALLOWED.iter().copied().collect();
    let members: BTreeSet<&str> = metadata
        .workspace_packages()
        .iter()
        .map(|package| package.name.as_str())
        .collect();
    for package in metadata.workspace_packages() {
        let name = package.name.as_str();
        let allowed = allowed
            .get(name)
            .unwrap_or_else(|| panic!("{name} has no place in the layers"));
        for dependency in normal(package).filter(|dependency| members.contains(dependency)) {
            assert!(
                allowed.contains(&dependency),
                "{name} must not depend on {dependency}"
            );
        }
    }
}

#[test]
fn pure_crates_reach_nothing_impure() {
    let metadata = metadata();
    let packages: BTreeMap<&str, Vec<&Package>> =
        metadata
            .packages
            .iter()
            .fold(BTreeMap::new(), |mut by_name, package| {
                by_name
                    .entry(package.name.as_str())
                    .or_insert_with(Vec::new)
                    .push(package);
                by_name
            });
    let resolve = metadata.resolve.as_ref().unwrap();
    for (name, forbidden) in FORBIDDEN {
        let mut reached = BTreeSet::new();
        let mut todo: Vec<_> = packages[name]
            .iter()
            .map(|package| package.id.clone())
            .collect();
        while let Some(id) = todo.pop() {
            let node = resolve.nodes.iter().find(|node| node.id == id).unwrap();
            for dependency in &node.deps {
                let normal = dependency
                    .dep_kinds
                    .iter()
                    .any(|kind| kind.kind == DependencyKind::Normal);
                if normal && reached.insert(dependency.pkg.clone()) {
                    todo.push(dependency.pkg.clone());
                }
            }
        }
        for package in metadata
            .packages
            .iter()
            .filter(|package| reached.contains(&package.id))
        {
            assert!(
                !forbidden.contains(&package.name.as_str()),
                "{name} reaches {}",
                package.name
            );
        }
    }
}

#[test]
fn modules_of_node_and_model_have_no_import_cycle() {
    let root = metadata().workspace_root.into_std_path_buf();
    assert_no_import_cycle(&root.join("node/src"));
    assert_no_import_cycle(&root.join("proto/model/src"));
}

/// The modules of `dataplane-core`, from the bottom up.
const CORE: &str = "hashing limiter verdict flow link frame fragments transport scheduler outliers \
    activity sink counters neighbour table gate conntrack rewrite nat routing icmp announce \
    tracker affinity offload pipeline forwarder testing wire_tests lib";

#[test]
fn modules_of_the_core_import_only_downwards() {
    let source = metadata().workspace_root.join("dataplane/core/src");
    let rank = |name: &str| CORE.split_whitespace().position(|it| it == name);
    let exports = fs::read_to_string(source.join("lib.rs")).unwrap();
    let mut upwards = BTreeSet::new();
    for (module, uses) in imports(source.as_std_path()) {
        let own = rank(&module).unwrap_or_else(|| panic!("{module} has no place in the layers"));
        // A type from the crate's root counts for the module that exports it there.
        let exporters = uses.iter().filter_map(|name| {
            let mut lines = exports.split("pub use ").skip(1);
            let line = lines.find(|line| words(line).any(|word| word == name))?;
            words(line).next().filter(|_| rank(name).is_none())
        });
        let all = exporters.chain(uses.iter().map(String::as_str));
        upwards.extend(
            all.filter(|it| rank(it) > Some(own))
                .map(|it| format!("{module} {it}")),
        );
    }
    // Only the gate may send, and the neighbour tables send requests.
    assert_eq!(Vec::from_iter(upwards), ["neighbour gate"]);
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.filter(|it| !it.is_empty())
}

/// Returns the names that each module takes from the root of its crate.
fn imports(source: &Path) -> BTreeMap<String, BTreeSet<String>> {
    let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut todo = vec![source.to_owned()];
    while let Some(path) = todo.pop() {
        if path.is_dir() {
            let inside = fs::read_dir(&path).unwrap();
            todo.extend(inside.map(|entry| entry.unwrap().path()));
            continue;
        }
        let below = path.strip_prefix(source).unwrap();
        let name = |part: &Path| part.with_extension("").to_string_lossy().into_owned();
        let module = name(below.iter().next().unwrap().as_ref());
        let text = fs::read_to_string(&path).unwrap();
        // Unit tests may import anything.
        let product = text.split("#[cfg(test)]\nmod tests").next().unwrap();
        if below.iter().any(|part| name(part.as_ref()) == "tests") {
            continue;
        }
        let code = product.lines().filter(|it| !it.trim().starts_with("//"));
        // `model` exports `state::command` at its root.
        let code = String::from_iter(code).replace("crate::command", "crate::state");
        let used = code.split("crate::").skip(1).flat_map(|rest| {
            let list = rest.strip_prefix('{').and_then(|it| it.split_once('}'));
            let names = list.map_or_else(|| vec![rest], |(list, _)| list.split(',').collect());
            names
                .into_iter()
                .filter_map(|it| Some(words(it).next()?.to_owned()))
        });
        let uses = imports.entry(module.clone()).or_default();
        uses.extend(used.filter(|used| *used != module));
    }
    assert!(imports.len() > 10, "{imports:?}");
    imports
}

fn assert_no_import_cycle(source: &Path) {
    let mut imports = imports(source);
    // Repeatedly remove a module that imports none of the remaining ones.
    let lowest = |left: &BTreeMap<String, BTreeSet<String>>| {
        let mut all = left.iter();
        let found = all.find(|(_, uses)| !uses.iter().any(|used| left.contains_key(used)));
        found.map(|(module, _)| module.clone())
    };
    while let Some(module) = lowest(&imports) {
        imports.remove(&module);
    }
    assert!(imports.is_empty(), "a cycle is among these: {imports:#?}");
}

#[test]
fn versions_are_declared_only_in_the_workspace() {
    for package in metadata().workspace_packages() {
        let text = fs::read_to_string(&package.manifest_path).unwrap();
        let mut in_dependencies = false;
        for line in text.lines().map(str::trim) {
            if line.starts_with('[') {
                in_dependencies = line.trim_end_matches(']').ends_with("dependencies");
            } else if in_dependencies && !line.is_empty() && !line.starts_with('#') {
                let inherited = line.contains("workspace = true");
                assert!(
                    inherited,
                    "{}: `{line}` names a version of its own",
                    package.manifest_path
                );
            }
        }
    }
}

#[test]
fn pure_crates_forbid_clocks_and_hash_order_by_lint() {
    let root = metadata().workspace_root;
    for directory in [
        "proto/conf",
        "proto/model",
        "node/failover",
        "dataplane/wire",
        "dataplane/core",
    ] {
        let text = fs::read_to_string(root.join(directory).join("clippy.toml")).unwrap();
        for method in [
            "std::time::Instant::now",
            "std::time::SystemTime::now",
            "HashMap::iter",
        ] {
            assert!(
                text.contains(method),
                "{directory}/clippy.toml does not forbid {method}"
            );
        }
    }
}

/// A table with a predictable hash function lets clients choose keys that collide (P9).
#[test]
fn only_one_module_chooses_hash_functions() {
    const HASHERS: [&str; 9] = [
        "foldhash::",
        "rustc_hash::",
        "ahash::",
        "fnv::",
        "hashbrown::Hash",
        "hashbrown::{",
        "BuildHasherDefault",
        "BuildHasher for",
        "with_hasher",
    ];
    let root = metadata().workspace_root.into_std_path_buf();
    let mut todo = Vec::from(["cli", "dataplane", "node", "proto"].map(|name| root.join(name)));
    let mut found = BTreeSet::new();
    while let Some(path) = todo.pop() {
        if path.is_dir() {
            let inside = fs::read_dir(&path).unwrap();
            todo.extend(inside.map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let file = path.strip_prefix(&root).unwrap().display();
            let used = HASHERS.iter().filter(|hasher| text.contains(**hasher));
            found.extend(used.map(|hasher| format!("{file}: {hasher}")));
        }
    }
    let allowed = [
        "dataplane/core/src/conntrack/index.rs: hashbrown::Hash",
        "dataplane/core/src/hashing.rs: foldhash::",
        "dataplane/core/src/hashing.rs: rustc_hash::",
    ];
    assert_eq!(
        found,
        BTreeSet::from(allowed.map(String::from)),
        "use `HashSeed` or a B-tree for keys from the network, and `ConfigMap` for others"
    );
}

fn metadata() -> Metadata {
    // Ignore transitive dependencies that only apply to other platforms.
    let platform = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    MetadataCommand::new()
        .manifest_path(concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml"))
        .other_options(["--filter-platform".to_owned(), platform])
        .exec()
        .expect("cargo metadata reads this workspace")
}

fn normal(package: &Package) -> impl Iterator<Item = &str> {
    let dependencies = package.dependencies.iter();
    dependencies
        .filter(|dependency| dependency.kind == DependencyKind::Normal)
        .map(|dependency| dependency.name.as_str())
}
