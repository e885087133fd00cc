//! The evaluated settings of a source, provisioner or post-processor.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use oast_model::document::suggest::nearest_match;

use crate::evaluate::{EvalScope, HclEvaluator, ScopeFrame};
use crate::problem::{TemplateProblem, TemplateProblems};
use crate::syntax::{HclAttribute, HclBlock, HclBody, HclSpan};
use crate::value::HclValue;

/// Maximum number of blocks that `dynamic` generates in one block of a template.
const BLOCKS_MAX: usize = 2_000;

/// A block with its values.
#[derive(Debug, Clone, Default)]
pub struct BlockSettings {
    /// Its kind and labels, such as `provisioner` and `shell`.
    pub kind: String,
    /// The first label.
    pub label: String,
    /// Where it stands.
    pub span: HclSpan,
    /// Whether something in it has no value; that was said, and nothing follows from the rest.
    pub is_broken: bool,
    values: BTreeMap<String, BlockSetting>,
    blocks: Vec<BlockSettings>,
    /// The settings that were read; the rest are unknown.
    asked: RefCell<BTreeSet<String>>,
}

/// A value and its place.
#[derive(Debug, Clone)]
pub struct BlockSetting {
    /// The value.
    pub value: HclValue,
    /// Where it stands.
    pub span: HclSpan,
}

impl BlockSettings {
    /// The setting of this name; none for null.
    pub fn get(&self, name: &str) -> Option<&BlockSetting> {
        self.asked.borrow_mut().insert(name.to_owned());
        let stored_setting = self.values.get(name);
        stored_setting.filter(|setting| setting.value != HclValue::Null)
    }

    /// A setting's value, for changing it. This does not count as reading it.
    pub fn value_mut(&mut self, name: &str) -> Option<&mut HclValue> {
        self.values.get_mut(name).map(|setting| &mut setting.value)
    }

    /// Blocks of this kind.
    pub fn blocks<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a BlockSettings> {
        self.asked.borrow_mut().insert(kind.to_owned());
        self.blocks.iter().filter(move |block| block.kind == kind)
    }

    /// All blocks within this one. This does not count as reading them.
    pub fn inner_blocks(&self) -> &[BlockSettings] {
        &self.blocks
    }

    /// Marks these settings as known and ignored.
    pub fn ignore<'a>(&self, names: impl IntoIterator<Item = &'a str>) {
        self.asked
            .borrow_mut()
            .extend(names.into_iter().map(str::to_owned));
    }

    /// Marks all settings as known.
    pub fn ignore_all(&self) {
        let blocks = self.blocks.iter().map(|block| &block.kind);
        let all = self.values.keys().chain(blocks).cloned();
        self.asked.borrow_mut().extend(all);
    }

    /// Overrides these settings with others.
    pub fn extend(&mut self, over: &BTreeMap<String, HclValue>, span: HclSpan) {
        for (name, value) in over {
            let value = value.clone();
            self.values
                .insert(name.clone(), BlockSetting { value, span });
        }
    }

    /// Overrides these settings with those of another block.
    pub fn override_with(&mut self, other: BlockSettings) {
        self.is_broken |= other.is_broken;
        self.values.extend(other.values);
        self.blocks.extend(other.blocks);
    }

    /// The settings that were never read.
    pub fn unknown(&self) -> Vec<(String, HclSpan)> {
        let read_names = self.asked.borrow();
        let values = self
            .values
            .iter()
            .map(|(name, setting)| (name, setting.span));
        let blocks = self.blocks.iter().map(|block| (&block.kind, block.span));
        values
            .chain(blocks)
            .filter(|(name, _)| !read_names.contains(*name))
            .map(|(name, span)| (name.clone(), span))
            .collect()
    }

    /// The known setting name closest to an unknown one.
    pub fn suggestion(&self, name: &str) -> Option<String> {
        let read_names = self.asked.borrow();
        nearest_match(name, read_names.iter().map(String::as_str)).map(str::to_owned)
    }
}

/// Evaluates a block.
pub fn evaluate_block(
    evaluator: &HclEvaluator<'_>,
    block: &HclBlock,
    scope: EvalScope<'_>,
    problems: &mut TemplateProblems,
) -> BlockSettings {
    let mut settings = evaluate_body(evaluator, &block.body, scope, problems);
    settings.kind.clone_from(&block.kind);
    settings.label = block
        .labels
        .first()
        .map_or(String::new(), |(label, _)| label.clone());
    settings.span = block.span;
    settings
}

fn evaluate_body(
    evaluator: &HclEvaluator<'_>,
    body: &HclBody,
    scope: EvalScope<'_>,
    problems: &mut TemplateProblems,
) -> BlockSettings {
    let mut settings = BlockSettings::default();
    for attribute in &body.attributes {
        match problems.take(evaluator.value(&attribute.value, scope)) {
            Some(value) => {
                let span = attribute.value.span;
                let setting = BlockSetting { value, span };
                settings.values.insert(attribute.name.clone(), setting);
            }
            None => settings.is_broken = true,
        }
    }
    settings.blocks = evaluate_blocks(evaluator, &body.blocks, scope, problems);
    settings.is_broken |= settings.blocks.iter().any(|block| block.is_broken);
    settings
}

/// Evaluates blocks and expands `dynamic` ones.
pub fn evaluate_blocks(
    evaluator: &HclEvaluator<'_>,
    source_blocks: &[HclBlock],
    scope: EvalScope<'_>,
    problems: &mut TemplateProblems,
) -> Vec<BlockSettings> {
    let mut all = Vec::new();
    for block in source_blocks {
        if block.kind != "dynamic" {
            all.push(evaluate_block(evaluator, block, scope, problems));
            continue;
        }
        if let Err(problem) = expand_dynamic_block(evaluator, block, scope, problems, &mut all) {
            problems.push(*problem);
            // The expansion is incomplete, so mark the result as broken.
            all.push(BlockSettings {
                span: block.span,
                is_broken: true,
                ..BlockSettings::default()
            });
        }
    }
    all
}

/// `dynamic "kind" { for_each = ..., labels = [...], content { ... } }`
#[derive(Debug)]
pub struct DynamicBlock<'b> {
    /// What its blocks are.
    pub kind: &'b str,
    /// Stands for an item in the content.
    pub iterator: &'b str,
    /// What each of them has.
    pub content: &'b HclBody,
    labels: Option<&'b HclAttribute>,
    /// Key and value of each.
    pub items: Vec<HclValue>,
}

impl<'b> DynamicBlock<'b> {
    /// Parses a `dynamic` block and evaluates its items.
    pub fn read(
        evaluator: &HclEvaluator<'_>,
        block: &'b HclBlock,
        scope: EvalScope<'_>,
    ) -> Result<DynamicBlock<'b>, Box<TemplateProblem>> {
        let wrong = |message: &str| Err(Box::new(TemplateProblem::syntax(block.span, message)));
        let Some((kind, _)) = block.labels.first() else {
            return wrong("`dynamic` must be followed by the block type in quotes");
        };
        let Some(each) = block.body.attribute("for_each") else {
            return wrong("`dynamic` requires `for_each`");
        };
        let mut inner = block.body.blocks.iter();
        let Some(content) = inner.find(|inner| inner.kind == "content") else {
            return wrong("`dynamic` requires a `content` block");
        };
        let iterator = block.body.attribute("iterator");
        let iterator = match iterator.map(|iterator| &iterator.value.kind) {
            Some(crate::syntax::ExprKind::Name(name)) => name,
            _ => kind,
        };
        let pair = |(key, value)| {
            let pair = [("key".to_owned(), key), ("value".to_owned(), value)];
            HclValue::Object(pair.into())
        };
        let items: Vec<HclValue> = match evaluator.value(&each.value, scope)? {
            HclValue::Object(items) => {
                let items = items.into_iter();
                items
                    .map(|(key, value)| pair((HclValue::Text(key), value)))
                    .collect()
            }
            HclValue::List(items) => (0_i64..).map(HclValue::from).zip(items).map(pair).collect(),
            HclValue::Later(later) => {
                let message = format!(
                    "the number of blocks depends on `{}`",
                    later.first_dependency().reference()
                );
                let hint = "give it a value";
                return Err(Box::new(
                    TemplateProblem::expression(each.value.span, message).hint(hint),
                ));
            }
            other => {
                let message = format!(
                    "`for_each` must be a list or an object, found {}",
                    other.kind()
                );
                return Err(Box::new(TemplateProblem::expression(
                    each.value.span,
                    message,
                )));
            }
        };
        if items.len() > BLOCKS_MAX {
            return wrong("`dynamic` generates too many blocks");
        }
        Ok(DynamicBlock {
            kind,
            iterator,
            content: &content.body,
            labels: block.body.attribute("labels"),
            items,
        })
    }

    /// The labels of one block; `scope` has its item.
    pub fn labels(
        &self,
        evaluator: &HclEvaluator<'_>,
        scope: EvalScope<'_>,
    ) -> Result<Vec<String>, Box<TemplateProblem>> {
        let Some(labels) = self.labels else {
            return Ok(Vec::new());
        };
        Ok(match evaluator.value(&labels.value, scope)? {
            HclValue::List(labels) => labels.iter().filter_map(HclValue::to_text).collect(),
            _ => Vec::new(),
        })
    }
}

fn expand_dynamic_block(
    evaluator: &HclEvaluator<'_>,
    block: &HclBlock,
    scope: EvalScope<'_>,
    problems: &mut TemplateProblems,
    all: &mut Vec<BlockSettings>,
) -> Result<(), Box<TemplateProblem>> {
    let dynamic_block = DynamicBlock::read(evaluator, block, scope)?;
    if all.len() + dynamic_block.items.len() > BLOCKS_MAX {
        let message = "`dynamic` generates too many blocks";
        return Err(Box::new(TemplateProblem::syntax(block.span, message)));
    }
    for item in &dynamic_block.items {
        let frame = ScopeFrame::new(dynamic_block.iterator, item, scope.frame);
        let scope = EvalScope {
            frame: Some(&frame),
            ..scope
        };
        let mut settings = evaluate_body(evaluator, dynamic_block.content, scope, problems);
        dynamic_block.kind.clone_into(&mut settings.kind);
        settings.span = block.span;
        let labels = dynamic_block.labels(evaluator, scope)?;
        settings.label = labels.into_iter().next().unwrap_or_default();
        all.push(settings);
    }
    Ok(())
}
