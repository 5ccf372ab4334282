//! Prompt templates of tenants. Their text depends only on the template and the variables: there is no clock and
//! nothing random.

use crate::RenderError;
use crate::jinja;
use minijinja::value::{Object, Value};
use minijinja::{Environment, ErrorKind, UndefinedBehavior};
use std::collections::HashMap;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};

/// Maximum work to render a prompt: steps of the template, and one more for each 64 bytes of text.
const MAX_STEPS: u64 = 100_000;
/// Stack for compiling and rendering. Both recurse, to a depth that the template's size and [`MAX_STEPS`] bound. Only
/// the pages that are used take memory.
const STACK_BYTES: usize = 256 << 20;

static ENVIRONMENT: LazyLock<Environment<'static>> = LazyLock::new(restricted_environment);

fn restricted_environment() -> Environment<'static> {
    let mut environment = jinja::environment();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_fuel(Some(MAX_STEPS));
    // A namespace can contain itself, and printing or comparing it would never end.
    environment.remove_global("namespace");
    // These filters and the method `format` allocate as much as an argument demands, before any step is counted.
    for filter in ["format", "batch", "slice"] {
        environment.remove_filter(filter);
    }
    environment.set_unknown_method_callback(|state, value, method, arguments| match method {
        "format" => Err(ErrorKind::UnknownMethod.into()),
        _ => jinja::call_method(state, value, method, arguments),
    });
    environment
}

/// Rendered prompt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenderedPrompt {
    /// The complete prompt.
    pub text: String,
    /// Length of the prefix that was written before any variable was read. It doesn't depend on their values.
    pub stable_bytes: usize,
}

/// Checks the syntax of a template.
///
/// # Errors
/// The template is invalid. The error names the line.
pub fn check_prompt_template(template: &str) -> Result<(), RenderError> {
    on_large_stack(|| {
        ENVIRONMENT.template_from_str(&jinja::to_minijinja(template))?;
        Ok(())
    })
}

fn on_large_stack<T: Send>(work: impl FnOnce() -> Result<T, RenderError> + Send) -> Result<T, RenderError> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn_scoped(scope, work)
            .map_err(RenderError::Thread)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Renders a template to at most `max_bytes`.
///
/// # Errors
/// The template is invalid, uses a variable that is missing, needs too many steps, or its text is too long.
pub fn render_prompt(
    template: &str,
    variables: HashMap<String, String>,
    max_bytes: usize,
) -> Result<RenderedPrompt, RenderError> {
    on_large_stack(|| render_on_this_thread(template, variables, max_bytes))
}

fn render_on_this_thread(
    template: &str,
    variables: HashMap<String, String>,
    max_bytes: usize,
) -> Result<RenderedPrompt, RenderError> {
    let was_variable_read = Arc::new(AtomicBool::new(false));
    let variables = Value::from_object(Variables { values: variables, was_variable_read: was_variable_read.clone() });
    let mut writer = PromptWriter { text: Vec::new(), stable_bytes: 0, was_variable_read, max_bytes };
    let template = jinja::to_minijinja(template);
    let rendered = ENVIRONMENT.template_from_str(&template)?.render_captured_to(variables, &mut writer).map(drop);
    // Exceeding the limit also fails the rendering, but with a less helpful error.
    if writer.exceeds_limit() {
        return Err(RenderError::TooLong(max_bytes));
    }
    rendered?;
    let text = String::from_utf8(writer.text).map_err(|error| RenderError::NotUtf8(error.utf8_error()))?;
    Ok(RenderedPrompt { text, stable_bytes: writer.stable_bytes })
}

/// Variables of a template. Remembers whether one was read.
#[derive(Debug)]
struct Variables {
    values: HashMap<String, String>,
    was_variable_read: Arc<AtomicBool>,
}

impl Object for Variables {
    fn get_value(self: &Arc<Self>, name: &Value) -> Option<Value> {
        let name = name.as_str()?;
        let value = self.values.get(name);
        // minijinja also looks up global functions here, which doesn't count as reading a variable.
        let is_function = value.is_none() && ENVIRONMENT.globals().any(|(function, _)| function == name);
        if !is_function {
            self.was_variable_read.store(true, Relaxed);
        }
        value.map(|value| Value::from(value.as_str()))
    }
}

/// Collects the text of a prompt, and tracks how much of it was written before any variable was read.
struct PromptWriter {
    text: Vec<u8>,
    stable_bytes: usize,
    was_variable_read: Arc<AtomicBool>,
    max_bytes: usize,
}

impl PromptWriter {
    fn exceeds_limit(&self) -> bool {
        self.text.len() > self.max_bytes
    }
}

impl Write for PromptWriter {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.text.extend_from_slice(text);
        if !self.was_variable_read.load(Relaxed) {
            self.stable_bytes = self.text.len();
        }
        if self.exceeds_limit() {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(template: &str, variables: &[(&str, &str)]) -> Result<RenderedPrompt, RenderError> {
        let variables = variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        render_prompt(template, variables, 100)
    }

    #[test]
    fn tells_how_much_of_the_text_is_the_same_for_all_variables() {
        // (template, text, part before the first variable)
        let rows = [
            ("Be {{ 'brief' }}.\nAnswer {{ name }}.", "Be brief.\nAnswer Ann.", "Be brief.\nAnswer "),
            ("{{ name }}", "Ann", ""),
            ("{% if name == 'Ann' %}A{% endif %}b", "Ab", ""),
            ("a{% for i in range(3) %}{{ i }}{% endfor %}{% if other is defined %}{% endif %}b", "a012b", "a012"),
            ("{% set x = 'y' %}{{ x }} {% set x = name %}b{{ x }}", "y bAnn", "y "),
            ("no variable", "no variable", "no variable"),
        ];
        for (template, text, stable) in rows {
            let prompt = render(template, &[("name", "Ann")]).unwrap();
            assert_eq!(prompt.text, text, "{template}");
            assert_eq!(&prompt.text[..prompt.stable_bytes], stable, "{template}");
        }
    }

    #[test]
    fn no_template_ends_the_process() {
        let nested = format!("{{% set x = {}x{} %}}", "[".repeat(40), "]".repeat(40)).repeat(600);
        for template in [
            "{{ [[1]] | tojson(indent=10 ** 15) }}".to_owned(),
            "{{ 'a\\nb' | indent(10 ** 15) }}".to_owned(),
            "{{ '%999999999999999s' | format('a') }}".to_owned(),
            "{{ '{:999999999999999}'.format('a') }}".to_owned(),
            "{{ 'a' * 10 ** 15 }}".to_owned(),
            "{{ [1] | batch(10 ** 15, 0) | list }}".to_owned(),
            "{{ [1] | slice(10 ** 15) | list }}".to_owned(),
            "{{ ([1] * 10 ** 15) | tojson }}".to_owned(),
            "{% set l = namespace(x=[]) %}{% for i in range(90000) %}{% set l.x = [l.x] %}{% endfor %}".to_owned(),
            "{% set l = namespace() %}{% set l.x = l %}{{ l ~ '' }}".to_owned(),
            format!("{{% macro f(x) %}}{nested}{{{{ x == x }}}}{{{{ f(x) }}}}{{% endmacro %}}{{{{ f(1) }}}}"),
            format!("{{{{ x{} }}}}", "+x".repeat(prefixd_test_seeds::scaled(32_000) as usize)),
        ] {
            assert!(render(&template, &[]).is_err(), "{:.80}", template);
        }
    }

    #[test]
    fn refuses_what_it_cannot_render_completely() {
        let rows = [
            ("a {{ name }}", "undefined"),
            ("{% if name %}a{% endif %}", "undefined"),
            ("{{ strftime_now('%Y') }}", "unknown"),
            ("{% for i in range(100000) %}{% for j in range(100000) %}{% endfor %}{% endfor %}", "fuel"),
            ("{{ 'x' * 101 }}", "100 bytes"),
            ("{{ ", "unexpected end"),
            ("{% include 'other' %}", "template not found"),
        ];
        for (template, reason) in rows {
            let error = render(template, &[]).unwrap_err().to_string();
            assert!(error.contains(reason), "{template}: {error}");
        }
    }

    #[test]
    fn checks_the_syntax_without_variables() {
        assert!(check_prompt_template("{{ name }}").is_ok());
        assert!(check_prompt_template("{% if %}").is_err());
    }
}
