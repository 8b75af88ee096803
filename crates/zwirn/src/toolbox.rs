//! All tools: those of the crate `tools`, and the one that also needs the page's decoders.

use tools::Tool;

static CONSUME: Tool = Tool {
    name: "consume",
    script: "",
    about: "print a topic's records, without a group",
    table: tools::consume::TABLE,
    main: |args, terminal| console::consume(args, terminal, crate::page_decoder::launch),
};

pub fn all() -> impl Iterator<Item = &'static Tool> {
    std::iter::once(&CONSUME).chain(tools::TOOLS)
}

pub fn find(name: &str) -> Option<&'static Tool> {
    tools::find(name).or((name == CONSUME.name).then_some(&CONSUME))
}
