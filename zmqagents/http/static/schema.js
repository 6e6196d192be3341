// A form from a JSON Schema. What has no simple control, such as a list or a union, is entered as JSON.

import { parse } from "./api.js";
import { html } from "./lit-html.js";
import { asLine, reject } from "./view.js";

const MAX_DEPTH = 3; // a schema may refer to itself

/**
 * Returns {view, read, textsOf}. `view` takes what the fields hold at first, by their names. `textsOf` returns that for
 * a value, or null if the fields can't hold it. `read` takes the form, and throws after it has marked an invalid field.
 */
export function fieldOf(schema, api, names = [], isRequired = true) {
  schema = resolved(schema, api);
  const name = JSON.stringify(names);
  const isGroup = schema.properties && isRequired && names.length < MAX_DEPTH;
  if (isGroup) return group(schema, api, names);

  const alternatives = (schema.anyOf ?? [schema]).map(option => resolved(option, api));
  const values = alternatives.filter(option => option.type !== "null");
  const isNullable = values.length < alternatives.length;
  const { view, value, text } = control(values.length === 1 ? values[0] : {}, name, isRequired && !isNullable, schema.default);
  return {
    view: texts => html`<label><span>${names.at(-1) ?? "message"}${isRequired ? null : html` <small>optional</small>`}</span>
      ${view(texts[name] ?? "")}${schema.description ? html`<small>${schema.description}</small>` : null}</label>`,
    textsOf: given => (text(given) ? { [name]: text(given) } : null),
    read(form) {
      const field = form.elements.namedItem(name);
      if (field.value === "" && !isRequired) return undefined; // the class has the default
      if (field.value === "" && isNullable) return null;
      try {
        return value(field.value);
      } catch (error) {
        reject(field, error.message);
        throw error;
      }
    },
  };
}

function resolved(schema, api) {
  if (!schema.$ref) return schema;
  const { $ref, ...own } = schema;
  return { ...resolved($ref.split("/").slice(1).reduce((node, key) => node[key], api), api), ...own };
}

function group(schema, api, names) {
  const fields = Object.entries(schema.properties).map(([name, member]) => [
    name,
    fieldOf(member, api, [...names, name], Boolean(schema.required?.includes(name))),
  ]);
  const views = texts => fields.map(([, field]) => field.view(texts));
  return {
    view: texts => (names.length ? html`<fieldset><legend>${names.at(-1)}</legend>${views(texts)}</fieldset>` : views(texts)),
    textsOf(given) {
      if (given?.constructor !== Object) return null;
      const members = Object.entries(given).map(([name, value]) => new Map(fields).get(name)?.textsOf(value));
      return members.every(Boolean) ? Object.assign({}, ...members) : null;
    },
    read: form => Object.fromEntries(fields.map(([name, field]) => [name, field.read(form)])),
  };
}

/** `value` converts the control's text, and `text` converts back; that is empty for a value that doesn't fit. */
function control(schema, name, isRequired, fallback) {
  const hint = fallback === undefined ? "" : asLine(fallback);
  const choices = schema.enum ?? (schema.type === "boolean" ? [true, false] : null);
  if (choices) {
    const options = chosen =>
      choices.map((choice, index) => html`<option value=${index} ?selected=${chosen === String(index)}>${asLine(choice)}</option>`);
    return {
      view: text =>
        html`<select name=${name} ?required=${isRequired}><option value="">${hint && `default: ${hint}`}</option>${options(text)}</select>`,
      value: index => choices[index],
      text: value => (choices.includes(value) ? String(choices.indexOf(value)) : ""),
    };
  }
  if (schema.type === "string") {
    return {
      view: text => html`<textarea class="text" name=${name} rows="1" placeholder=${hint || schema.format || ""} .value=${text}></textarea>`,
      value: text => text,
      text: value => (typeof value === "string" ? value : ""),
    };
  }
  if (schema.type === "integer" || schema.type === "number") {
    const step = schema.type === "integer" ? "1" : "any";
    return {
      view: text => html`<input name=${name} type="number" step=${step} placeholder=${hint} ?required=${isRequired} .value=${text}>`,
      value: text => (/^-?[1-9]\d*$/.test(text) ? parse(text) : Number(text)),
      text: value => (typeof value === "number" ? String(value) : ""),
    };
  }
  const example = { array: "[]", object: "{}" }[schema.type];
  const placeholder = hint || (example ? `JSON, such as ${example}` : "JSON");
  return {
    view: text =>
      html`<textarea class="json" name=${name} rows="1" placeholder=${placeholder} ?required=${isRequired} .value=${text}></textarea>`,
    value: parse,
    text: value => JSON.stringify(value),
  };
}
