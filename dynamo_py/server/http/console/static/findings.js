// Renders the findings of the diagnosis, each with its evidence and its remedy.

import { advice, h, name, prose } from "./dom.js";
import { marked } from "./states.js";

const TONES = { critical: "danger", warning: "warning", note: "busy" };

export const findingList = (title, findings) => findings.length > 0 &&
  h("section", { class: "findings", "aria-label": title }, h("h2", null, title), findings.map(finding));

function finding({ code, severity, remedy, summary, facts }) {
  return h("article", { class: `finding ${TONES[severity]}` },
    h("h3", null, marked(severity, TONES[severity]), " ", name(summary)),
    h("ul", null, facts.map((fact) => h("li", null, prose(fact)))),
    h("p", null, h("b", null, "Next step: "), advice(remedy), ".",
      code === "change_staged" && [" ", h("a", { href: "#/members", class: "whole" }, "Review the plan")]));
}
