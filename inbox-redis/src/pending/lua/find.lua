-- Argument: id.
return get(id, 'state') and read(id) or {}
