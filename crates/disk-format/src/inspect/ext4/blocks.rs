//! Maps a file to its blocks, through extents or indirect blocks.

use super::{
    BlockRun, EXTENT_DEPTH_MAX, EXTENTS_FLAG, Ext4ReadError, Ext4Reader, INLINE_FLAG, Inode,
    u16_at, u32_at,
};

impl Ext4Reader {
    /// The block runs of a file, in order.
    pub(super) fn runs(&self, inode: &Inode) -> Result<Vec<BlockRun>, Ext4ReadError> {
        let mut runs = Vec::new();
        if inode.flags & INLINE_FLAG != 0 {
            return Err(Ext4ReadError::Feature("inline data".to_owned()));
        }
        if inode.flags & EXTENTS_FLAG != 0 {
            self.extents(&inode.block, EXTENT_DEPTH_MAX + 1, &mut runs)?;
        } else {
            let mut logical = 0;
            for (place, level) in (0..15).zip([0; 12].into_iter().chain([1, 2, 3])) {
                let number = u64::from(u32_at(&inode.block, place * 4));
                self.indirect(number, level, &mut logical, inode, &mut runs)?;
            }
        }
        let mut before = 0;
        let mut total: u64 = 0;
        for run in &runs {
            total = total.saturating_add(run.count);
            let end = run.physical.checked_add(run.count);
            if run.logical < before
                || end.is_none_or(|end| end > self.blocks)
                || total > self.blocks
            {
                return Err(Ext4ReadError::Damaged(
                    "a file's blocks overlap or are out of bounds",
                ));
            }
            before = run.logical + run.count;
        }
        Ok(runs)
    }

    fn extents(
        &self,
        node: &[u8],
        above: u16,
        runs: &mut Vec<BlockRun>,
    ) -> Result<(), Ext4ReadError> {
        let (count, depth) = (usize::from(u16_at(node, 2)), u16_at(node, 6));
        if u16_at(node, 0) != 0xf30a || depth >= above || 12 + count * 12 > node.len() {
            return Err(Ext4ReadError::Damaged("an extent tree is invalid"));
        }
        // A file cannot have more runs than there are blocks. This stops a corrupt tree that
        // repeats nodes.
        if runs.len() as u64 > self.blocks {
            return Err(Ext4ReadError::Damaged("an extent tree is too deep"));
        }
        for entry in node[12..12 + count * 12].as_chunks::<12>().0 {
            if depth > 0 {
                let child = u64::from(u32_at(entry, 4)) | u64::from(u16_at(entry, 8)) << 32;
                let child = self.block_at(child)?;
                self.extents(&child, depth, runs)?;
                continue;
            }
            let count = u64::from(u16_at(entry, 4));
            // A larger count marks an unwritten extent, which reads as zeros.
            if count <= 32768 {
                runs.push(BlockRun {
                    logical: u64::from(u32_at(entry, 0)),
                    physical: u64::from(u32_at(entry, 8)) | u64::from(u16_at(entry, 6)) << 32,
                    count,
                });
            }
        }
        Ok(())
    }

    fn indirect(
        &self,
        number: u64,
        level: u32,
        logical: &mut u64,
        inode: &Inode,
        runs: &mut Vec<BlockRun>,
    ) -> Result<(), Ext4ReadError> {
        let covers = (self.block / 4).pow(level);
        if number == 0 || *logical * self.block >= inode.size {
            *logical += covers;
            return Ok(());
        }
        if level == 0 {
            runs.push(BlockRun {
                logical: *logical,
                physical: number,
                count: 1,
            });
            *logical += 1;
            return Ok(());
        }
        for pointer in self.block_at(number)?.as_chunks::<4>().0 {
            self.indirect(
                u64::from(u32_at(pointer, 0)),
                level - 1,
                logical,
                inode,
                runs,
            )?;
        }
        Ok(())
    }
}
