-- A pandoc filter that makes man pages of the documentation, so that each text exists once.
--
-- A block ```include with the line FILE stands for that file without its title. With the line
-- FILE#ANCHOR it stands for the text below that heading.

local function include(block)
  if block.classes[1] ~= "include" then return nil end
  local path, anchor = block.text:match("^([^#]+)#?(.*)$")
  local found, level = pandoc.List(), nil
  for _, part in ipairs(pandoc.read(assert(io.open(path)):read("a"), "gfm").blocks) do
    local is_heading = part.t == "Header"
    if level then
      if is_heading and part.level <= level then break end
      found:insert(part)
    elseif is_heading and (anchor == "" or part.identifier == anchor) then
      level = part.level
    end
  end
  assert(level, "no such heading: " .. block.text)
  return found
end

-- Tables are too wide for a terminal. Each row becomes a paragraph, tagged with its first cell.
local function list_rows(wide)
  local simple, items = pandoc.utils.to_simple_table(wide), {}
  local inlines = pandoc.utils.blocks_to_inlines
  for _, row in ipairs(simple.rows) do
    local text = pandoc.List()
    for column = 2, #row do
      local cell = inlines(row[column])
      if #cell > 0 then
        if #text > 0 then text:insert(pandoc.RawInline("man", "\n.br\n")) end
        if #row > 2 then
          text:extend({ pandoc.Emph(inlines(simple.headers[column])), pandoc.Str(": ") })
        end
        text:extend(cell)
      end
    end
    table.insert(items, { inlines(row[1]), { { pandoc.Plain(text) } } })
  end
  return pandoc.DefinitionList(items)
end

return {
  { CodeBlock = include },
  {
    Table = list_rows,
    Header = function(heading) return pandoc.Header(heading.level - 1, heading.content) end,
    Code = function(code) return pandoc.Strong({ pandoc.Str(code.text) }) end,
  },
}
