//! A system in Rust, with `alive` and `down`. examples/embed has its `cluster.json`.

use flip_systems::system::{Context, HookFuture, ObserveFuture};
use flip_systems::{Flip, Registry, System};

/// Has the names of its items, because a hook gets only a position.
struct Printer(Vec<String>);

impl System for Printer {
    fn alive(&self, item: usize, _: &Context) -> HookFuture {
        println!("starts {}", self.0[item]);
        Box::pin(async { Ok(()) }) // slow work goes into this future
    }
    fn down(&self, item: usize, _: &Context) -> HookFuture {
        println!("stops {}", self.0[item]);
        Box::pin(async { Ok(()) })
    }
    fn observe(&self) -> ObserveFuture {
        Box::pin(async { Ok(Vec::new()) }) // no item outlives this process
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut registry = Registry::default();
    registry.register_with("start", "stop", |assigned| {
        Printer(assigned.system.items.iter().map(|item| item.name.clone()).collect())
    });
    let id = std::env::args().nth(1);
    let (node, _warnings) = Flip::from_file("cluster.json".as_ref(), id.as_deref(), registry)?;
    node.start().await?.run().await?;
    Ok(())
}
