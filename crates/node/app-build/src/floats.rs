//! Finds the functions with floating-point instructions, which a contract module must not have.

use std::collections::BTreeSet;

use wasmparser::{FunctionBody, KnownCustom, Name, Parser, Payload, Result, TypeRef};

/// Returns the names of those functions, in the module's order. A function has an empty name if the
/// module is stripped.
pub(crate) fn float_functions(wasm: &[u8]) -> Result<Vec<String>> {
    let mut indexes = BTreeSet::new();
    let mut next_index = 0;
    let mut names = Vec::new();
    for payload in Parser::new(0).parse_all(wasm) {
        match payload? {
            Payload::ImportSection(imports) => {
                for import in imports {
                    next_index += u32::from(matches!(import?.ty, TypeRef::Func(_)));
                }
            }
            Payload::CodeSectionEntry(body) => {
                indexes.extend(has_floats(&body)?.then_some(next_index));
                next_index += 1;
            }
            Payload::CustomSection(section) => {
                let KnownCustom::Name(subsections) = section.as_known() else { continue };
                for subsection in subsections {
                    if let Name::Function(functions) = subsection? {
                        names = functions.into_iter().collect::<Result<_>>()?;
                    }
                }
            }
            _ => {}
        }
    }
    let name_of = |index| {
        let name = names.iter().find(|it| it.index == index).map_or("", |it| it.name);
        format!("{:#}", rustc_demangle::demangle(name))
    };
    Ok(indexes.into_iter().map(name_of).collect())
}

fn has_floats(body: &FunctionBody<'_>) -> Result<bool> {
    for operator in body.get_operators_reader()? {
        // The library does not classify its operators. Their names are like `I32TruncF64S`.
        let name = format!("{:?}", operator?);
        if name.contains("F32") || name.contains("F64") {
            return Ok(true);
        }
    }
    Ok(false)
}
