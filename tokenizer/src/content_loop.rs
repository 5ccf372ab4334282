//! Decides, by the rules of vLLM, whether a template gets each content as a list of parts or as one string. It gets
//! lists if it has a loop over a message's content that vLLM recognizes. The rules look at names, and ignore scopes.

use minijinja::machinery;
use minijinja::syntax::SyntaxConfig;
use serde_json::Value;
use std::collections::HashSet;

/// Names of variables. An attribute of a namespace is `namespace.attribute`.
type Names = HashSet<String>;

/// Returns true if a template loops over the content of a message.
pub(super) fn has_content_loop(source: &str) -> Result<bool, minijinja::Error> {
    let syntax = machinery::parse(source, "", SyntaxConfig::default())?;
    // As JSON, the tree can be searched without a case for each kind of node.
    let tree = serde_json::to_value(&syntax).unwrap_or_default();
    let lists = names_of_messages(&tree);
    let loops = find_all(&tree, "ForLoop");
    let over_messages = loops.iter().filter(|one| is_among(without_filters(&one["iter"]), &lists));
    let messages: Names = over_messages.filter_map(|one| name(&one["target"])).collect();
    if loops.iter().any(|one| is_content(&one["iter"], &messages)) {
        return Ok(true);
    }

    let mut loops_in_macros = Vec::new();
    for definition in find_all(&tree, "Macro") {
        let parameters = content_parameters(&tree, definition, &messages);
        let own_loops = find_all(definition, "ForLoop");
        if own_loops.iter().any(|one| is_among(&one["iter"], &parameters)) {
            return Ok(true);
        }
        loops_in_macros.extend(own_loops);
    }
    let is_in_macro = |one: &Value| loops_in_macros.iter().any(|other| std::ptr::eq(*other, one));
    Ok(loops.iter().any(|one| name(&one["iter"]).is_some_and(|name| name == "content") && !is_in_macro(one)))
}

/// The name `messages`, and the names to which a template assigns that list or a part of it.
fn names_of_messages(tree: &Value) -> Names {
    let mut assignments = Vec::new();
    for assignment in find_all(tree, "Set") {
        let Some(target) = name(&assignment["target"]) else { continue };
        for (keyword, value) in arguments_of("namespace", fields(&assignment["expr"], "Call")) {
            assignments.extend(keyword.map(|keyword| (format!("{target}.{keyword}"), value)));
        }
        assignments.push((target, &assignment["expr"]));
    }
    let mut names = Names::from(["messages".to_owned()]);
    while let Some(position) = assignments.iter().position(|(_, value)| is_among(without_filters(value), &names)) {
        names.insert(assignments.swap_remove(position).0);
    }
    names
}

/// The parameters of a macro for which any call passes the content of a message.
fn content_parameters(tree: &Value, definition: &Value, messages: &Names) -> Names {
    let function = definition["name"].as_str().unwrap_or_default();
    let mut parameters = Names::new();
    for call in find_all(tree, "Call") {
        for (position, (keyword, value)) in arguments_of(function, Some(call)).into_iter().enumerate() {
            if is_content(value, messages) {
                parameters.extend(keyword.map(str::to_owned).or_else(|| name(&definition["args"][position])));
            }
        }
    }
    parameters
}

/// The keywords and values of a call's arguments; empty unless it calls this function.
fn arguments_of<'t>(function: &str, call: Option<&'t Value>) -> Vec<(Option<&'t str>, &'t Value)> {
    let call = call.filter(|call| name(&call["expr"]).is_some_and(|name| name == function));
    let arguments = call.and_then(|call| call["args"].as_array()).into_iter().flatten();
    let argument = |one: &'t Value| (one["Kwarg"][0].as_str(), one.get("Pos").unwrap_or(&one["Kwarg"][1]));
    arguments.map(argument).collect()
}

/// True for `message.content` and `message["content"]`, also with filters.
fn is_content(expression: &Value, messages: &Names) -> bool {
    let expression = without_filters(expression);
    let has_key = |item: &&Value| fields(&item["subscript_expr"], "Const").is_some_and(|key| key["value"] == "content");
    let attribute = fields(expression, "GetAttr").filter(|attribute| attribute["name"] == "content");
    let access = attribute.or(fields(expression, "GetItem").filter(has_key));
    access.is_some_and(|access| is_among(&access["expr"], messages))
}

/// The expression to which filters, tests and slices are applied.
fn without_filters(mut expression: &Value) -> &Value {
    while let Some(outer) = ["Filter", "Test", "Slice"].into_iter().find_map(|kind| fields(expression, kind)) {
        expression = &outer["expr"];
    }
    expression
}

fn is_among(expression: &Value, names: &Names) -> bool {
    name(expression).is_some_and(|name| names.contains(&name))
}

/// The name of a variable or of its attribute; `None` for any other expression.
fn name(expression: &Value) -> Option<String> {
    if let Some(attribute) = fields(expression, "GetAttr") {
        return Some(format!("{}.{}", name(&attribute["expr"])?, attribute["name"].as_str()?));
    }
    fields(expression, "Var")?["id"].as_str().map(str::to_owned)
}

/// The fields of a statement or an expression, if it is of this kind.
fn fields<'t>(node: &'t Value, kind: &str) -> Option<&'t Value> {
    (node["stmt"] == kind || node["expr"] == kind).then(|| &node["inner"][0])
}

/// The [`fields`] of all nodes of a kind.
fn find_all<'t>(tree: &'t Value, kind: &str) -> Vec<&'t Value> {
    let mut found = Vec::new();
    let mut unvisited = vec![tree];
    while let Some(node) = unvisited.pop() {
        found.extend(fields(node, kind));
        match node {
            Value::Array(items) => unvisited.extend(items),
            Value::Object(fields) => unvisited.extend(fields.values()),
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_loops_that_vllm_recognizes_count() {
        let each = |list: &str, body: &str| format!("{{% for m in {list} %}}{body}{{% endfor %}}");
        let parts = |list: &str| format!("{{% for part in {list} %}}{{% endfor %}}");
        let show = |name: &str| format!("{{% macro show(flag, {name}) %}}{}{{% endmacro %}}", parts(name));
        for (source, expected) in [
            (each("messages", "{{ m.content }}"), false),
            (each("messages", &parts("m.content")), true),
            (each("messages[1:] | list", &parts("m['content'] | select")), true),
            (each("messages", &parts("m.get('content')")), false),
            (each("messages", &parts("m.tool_calls")), false),
            (each("documents", &parts("m.content")), false),
            (each("messages", &format!("{{% set body = m.content %}}{}", parts("body"))), false),
            (each("messages", &parts("content")), true),
            (format!("{{% set b = a[1:] %}}{{% set a = messages %}}{}", each("b", &parts("m.content"))), true),
            (format!("{{% set ns = namespace(rest=messages) %}}{}", each("ns.rest", &parts("m.content"))), true),
            (format!("{{% set ns.rest = messages %}}{}", each("ns.rest", &parts("m.content"))), true),
            (show("body") + &each("messages", "{{ 'a' ~ show(1, m.content) }}"), true),
            (show("body") + &each("messages", "{{ show(1, body=m.content) }}"), true),
            (show("body") + &each("messages", "{{ show(m.content, 1) }}"), false),
            (show("content") + &each("messages", "{{ show(1, m.get('content')) }}"), false),
        ] {
            assert_eq!(has_content_loop(&source).unwrap(), expected, "{source}");
        }
    }
}
