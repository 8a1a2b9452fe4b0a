//! The code blocks of a page, by heading and position.

use anyhow::{Context as _, Result, ensure};

/// A heading of any level, and the blocks between it and the next heading.
pub struct Section {
    pub heading: String,
    blocks: Vec<Block>,
}

struct Block {
    line: usize,
    text: String,
    has_step: bool,
}

impl Section {
    /// Takes a block for a step. The first one has the position 1. A further step for the same block
    /// has to say so, because it is more often a typo.
    pub fn take_block(&mut self, position: usize, is_repeated: bool) -> Result<String> {
        let count = self.blocks.len();
        let block = position.checked_sub(1).and_then(|index| self.blocks.get_mut(index));
        let block =
            block.with_context(|| format!("there is no block {position}: the section has {count}"))?;

        ensure!(is_repeated || !block.has_step, "block {position} already has a step");
        block.has_step = true;
        Ok(block.text.clone())
    }

    /// Returns the line of the first block that no step has taken.
    pub fn line_of_block_left(&self) -> Option<usize> {
        self.blocks.iter().find(|block| !block.has_step).map(|block| block.line)
    }
}

/// Returns the sections of a page. Blocks lose the indent of their fence.
pub fn of_page(text: &str) -> Result<Vec<Section>> {
    let mut sections: Vec<Section> = Vec::new();
    let mut lines = text.lines().zip(1..);

    while let Some((line, number)) = lines.next() {
        let bare = line.trim_start();
        let indent = &line[..line.len() - bare.len()];

        if let Some(fence) = ["```", "~~~"].into_iter().find(|fence| bare.starts_with(fence)) {
            let inner = lines.by_ref().map(|(line, _)| line).take_while(|line| line.trim() != fence);
            let text =
                inner.map(|line| line.strip_prefix(indent).unwrap_or(line).to_owned() + "\n").collect();

            let section =
                sections.last_mut().with_context(|| format!("line {number} is under no heading"))?;
            section.blocks.push(Block { line: number, text, has_step: false });
        } else if line.starts_with('#') {
            let heading = line.trim_start_matches(['#', ' ']).to_owned();
            let is_new = sections.iter().all(|section| section.heading != heading);
            ensure!(is_new, "line {number} repeats a heading, so no step could name it");
            sections.push(Section { heading, blocks: Vec::new() });
        }
    }
    Ok(sections)
}
