//! Runs the fuzz targets on the committed corpus, without a fuzzer. `scripts/dev/fuzz` searches
//! further.

use std::path::Path;

#[path = "../../fuzz/src/lib.rs"]
mod targets;

#[test]
fn the_corpus_breaks_no_target() {
    for (name, target) in targets::TARGETS {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(name);
        let entries =
            std::fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
        let mut runs = 0;
        for path in entries.map(|entry| entry.expect("an entry").path()) {
            println!("{}", path.display());
            target(&std::fs::read(&path).expect("a file of the corpus"));
            runs += 1;
        }
        assert!(runs > 0, "{name} has no corpus");
    }
}
