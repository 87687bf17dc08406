# Writes a CycloneDX SBOM for scripts/notices. Each input line is `DEPTH|NAME vVERSION|LICENCE|`,
# from `cargo tree`. $vendored has the table of the web console's JavaScript libraries, if
# $program contains them.

def reference: "\(.name)@\(.version)";

def component($ecosystem):
  {type: "library", "bom-ref": reference, name, version}
  # Old crates write `/` for SPDX's `OR`.
  + {licenses: [{expression: (.licence | select(. != "") | gsub(" */ *"; " OR "))}]}
  # A package URL for a workspace crate would name an unrelated published crate.
  + if .local then {} else {purl: "pkg:\($ecosystem)/\(.name)@\(.version | @uri)"} end;

[inputs | split("|") as [$depth, $package, $licence]
  | $package | capture("^(?<name>\\S+) v(?<version>\\S+)")
    + {depth: ($depth | tonumber), $licence, local: contains("(/")}] as $crates
| [$vendored | capture("\n\\| `(?<name>.+?)` \\| (?<version>.+?) \\| (?<licence>.+?) \\|"; "g")] as $scripts
| [
    # The state is the path from the root to the current crate.
    foreach $crates[] as $crate ([]; .[:$crate.depth] + [$crate | reference]; select(length > 1) | .[-2:]),
    ($scripts[] | ["quorate-console@\($crates[0].version)", reference])
  ] as $edges
| {
    bomFormat: "CycloneDX",
    specVersion: "1.5",
    version: 1,
    metadata: {
      timestamp: (env.SOURCE_DATE_EPOCH | tonumber | todate),
      component: ($crates[0] | component("cargo") + {type: "application", name: $program})
    },
    components: ([($crates[1:][] | component("cargo")), ($scripts[] | component("npm"))] | unique),
    dependencies: ($edges | unique | group_by(.[0]) | map({ref: .[0][0], dependsOn: map(.[1])}))
  }
