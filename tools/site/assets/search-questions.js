// Makes the search work for whole questions. The theme treats each word as a prefix, so "a" or "do"
// would match almost every page, and "backups" would miss "backup". This removes such common words
// and the plural "s" from a query on its way to the search worker.
{
  const common = new Set(
    `a after an and are at be can do does for from how i if in is it me my of on or see should
     that the there this to use what when where which why will with you`.split(/\s+/),
  );

  const keywords = (query) => {
    const words = query.toLowerCase().split(/[\s?-]+/).filter(Boolean);
    const rare = words.filter((word) => !common.has(word));
    return (rare.length ? rare : words).map((word) => word.replace(/(?<=[a-z]{3})s$/, "")).join(" ");
  };

  const post = Worker.prototype.postMessage;
  Worker.prototype.postMessage = function (message) {
    const isQuery = typeof message.data === "string";
    return post.call(this, isQuery ? { ...message, data: keywords(message.data) } : message);
  };
}
